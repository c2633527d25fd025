"""An exactly-once quixstreams application loses its local state, and restores it from a compacted changelog."""

import shutil
from collections import Counter

from suite.clients import HERE, TOOLS

from .feed import PARTITIONS, Feed
from .reading import Reader, wait_committed
from .stage import COMPACT_SOON, Stage, check_equal

CHANGELOG = "changelog__totals--input--default"
# A multiple of the partition count, so that a key stays in one partition.
KEYS = 10 * PARTITIONS


def key(number: int) -> bytes:
    return b"key-%d" % (number % KEYS)


def running_totals(count: int) -> list[tuple[bytes, bytes]]:
    totals: Counter[bytes] = Counter()
    results = []
    for number in range(count):
        totals[key(number)] += number
        results.append((key(number), b"%d" % totals[key(number)]))
    return results


def run(stage: Stage) -> None:
    state = stage.directory / "state"
    command = (TOOLS / "quixstreams/bin/python", HERE / "programs/running_totals.py", stage.bootstrap, state)
    feed = Feed(stage, key)
    stage.topic("create", "output", {}, f"--partitions={PARTITIONS}")
    reader = Reader(stage, "output")

    def wait_progress() -> None:
        reader.wait_progress(feed.fill)

    def catch_up() -> None:
        feed.flush()
        wait_committed(stage, "totals", "input", feed.ends)
        reader.wait_count(feed.count)

    application = stage.start("application", *command)
    # The application creates its changelog.
    stage.leaders(CHANGELOG)
    stage.topic("alter", CHANGELOG, COMPACT_SOON)
    wait_progress()
    stage.crash(stage.leaders(CHANGELOG)[0], wait_progress)
    catch_up()
    # Every key gets another checkpoint, however few there were before.
    wait_progress()
    catch_up()
    stage.wait_compacted(CHANGELOG)

    application.kill()
    shutil.rmtree(state)
    stage.start("application", *command)
    wait_progress()
    catch_up()

    # The sort is stable, so it keeps the order of each key's totals.
    got, expected = (sorted(each, key=lambda pair: pair[0]) for each in (reader.finish(), running_totals(feed.count)))
    check_equal("the output", got, expected)
