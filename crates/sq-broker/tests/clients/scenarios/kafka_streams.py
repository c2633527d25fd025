"""Two exactly-once Kafka Streams instances aggregate, window and join. One takes over, and then restores its state."""

import re
import shutil
import time
from collections import Counter

from suite import kafka
from suite.checks import CheckFailed

from .feed import PARTITIONS, Feed
from .java_program import JavaProgram
from .pipeline import KEYS, Pairs, Pipeline, check_by_key, create_output, key, running_totals
from .stage import COMPACT_SOON, Program, Stage, check_equal

PROGRAM = JavaProgram("streams", "SqStreams", (*kafka.LOGGING, f"org.apache.kafka:kafka-streams:{kafka.VERSION}"))
# The changelogs of the join's two stores have retention instead.
COMPACTED = ("streams-totals-changelog", "streams-counts-changelog")
STORES = 4
# As in SqStreams.java. The windows overlap, so one is open whenever an instance is killed.
WINDOW_ADVANCE, GROUPS = 200, 7


def window_counts(count: int) -> Pairs:
    counts: Counter[bytes] = Counter()
    for number in range(count):
        latest = number - number % WINDOW_ADVANCE
        for start in (latest - WINDOW_ADVANCE, latest):
            window = b"group-%d@%d" % (number % GROUPS, start)
            counts[window] += 1
            yield window, b"%d" % counts[window]


def joined_neighbours(count: int) -> Pairs:
    return ((key(number), b"%d+%d" % (number - KEYS, number)) for number in range(KEYS, count))


def events(instance: Program, *kinds: str) -> list[tuple[str, str, int]]:
    """What the instance's listeners have printed: the kind, a changelog partition, and an offset or a count."""
    found = re.findall(rf"^({'|'.join(kinds)}) (\S+) (-?\d+)\n", instance.log.read_text(), re.MULTILINE)
    return [(kind, partition, int(number)) for kind, partition, number in found]


def wait_standbys(stage: Stage, instance: Program) -> dict[str, int]:
    """Waits until the instance keeps a standby replica of every store. Returns the offsets that they have reached."""
    offsets: dict[str, int] = {}

    def cover_every_store() -> bool:
        last = {each: (kind, at) for kind, each, at in events(instance, "standby", "PROMOTED", "MIGRATED")}
        offsets.clear()
        offsets.update({each: at for each, (kind, at) in last.items() if kind == "standby" and at > 0})
        return len({partition.rpartition("-")[0] for partition in offsets}) == STORES

    stage.wait(cover_every_store, "every store has a standby replica")
    return offsets


def check_takeover(standbys: dict[str, int], later: list[tuple[str, str, int]]) -> None:
    for partition, offset in standbys.items():
        start = next((at for _, each, at in later if each == partition), None)
        if start is None or start < offset:
            raise CheckFailed(f"the standby of {partition} had reached offset {offset}, but took over at {start}")


def check_restored(instance: Program, count: int) -> None:
    """The instance must have read exactly one record for each key of the compacted changelogs."""
    # Reversed, so that each partition's first restore counts.
    restored = {partition: records for _, partition, records in reversed(events(instance, "restored"))}
    got = [sum(restored.get(f"{topic}-{each}", 0) for each in range(PARTITIONS)) for topic in COMPACTED]
    check_equal(f"records restored from {COMPACTED}", got, [KEYS, len(dict(window_counts(count)))])


def run(stage: Stage) -> None:
    feed = Feed(stage, key)
    pipeline = Pipeline(stage, "streams", feed, create_output(stage))
    windows, joins = create_output(stage, "windows"), create_output(stage, "joins")
    # Event time starts near the present, or retention would delete the windows' changelogs.
    epoch_ms = int(time.time()) * 1000

    def start(name: str) -> Program:
        return PROGRAM.start(stage, name, stage.directory / name, epoch_ms)

    def catch_up() -> None:
        pipeline.catch_up()
        windows.wait_count(2 * feed.count)

    first, second = start("first"), start("second")
    pipeline.wait_progress()
    wait_standbys(stage, second)
    stage.crash(stage.leaders(COMPACTED[0])[0], pipeline.wait_progress)

    standbys = wait_standbys(stage, second)
    earlier = len(events(second, "restoring"))
    first.kill()
    pipeline.wait_progress()
    catch_up()
    check_takeover(standbys, events(second, "restoring")[earlier:])

    second.kill()
    shutil.rmtree(stage.directory / "second")
    for topic in COMPACTED:
        stage.topic("alter", topic, COMPACT_SOON)
    for topic in COMPACTED:
        stage.wait_compacted(topic)
    count, second = feed.count, start("second")
    pipeline.wait_progress()
    catch_up()
    check_restored(second, count)

    pipeline.check(running_totals)
    check_by_key("the windows", windows.finish(), window_counts(feed.count))
    check_by_key("the joins", joins.finish(), joined_neighbours(feed.count))
