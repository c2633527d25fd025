"""Share groups with real clients: workers that crash and hang, Kafka's tools, and the manual's examples."""

import contextlib
import json
import re
import signal
import sys
from collections import Counter
from typing import Any, NamedTuple

from suite import kafka, maven
from suite.checks import CheckFailed
from suite.clients import GO_SHARE_WORKERS, HERE, ROOT

from .feed import PARTITIONS, Feed
from .java_program import JavaProgram
from .kafka_tools import Tools
from .stage import Program, Stage, check_equal

WORKER = JavaProgram("share", "SqShareWorker", (*kafka.LOGGING, f"org.apache.kafka:kafka-clients:{kafka.VERSION}"))
SHARE_GROUPS = "consumer.group.ShareGroupCommand"
SLOW_RECORD = 1_000_000
STEP = 300


class Decision(NamedTuple):
    number: int
    partition: int
    offset: int
    delivery: int
    verdict: str


def decisions(word: str, *workers: Program) -> list[Decision]:
    """`word` is `decided` or `confirmed`."""
    pattern = re.compile(rf"^{word} (-?\d+) (\d+) (\d+) (\d+) ([A-Z]+)\n", re.MULTILINE)
    found = (match for worker in workers for match in pattern.findall(worker.log.read_text()))
    return [Decision(int(n), int(p), int(o), int(d), verdict) for n, p, o, d, verdict in found]


def configure(stage: Stage, group: str, **settings: object) -> None:
    pairs = (f"share.{key.replace('_', '.')}={value}" for key, value in settings.items())
    stage.command("config", "set", *pairs, f"--group={group}")


def describe(stage: Stage, group: str) -> dict[str, Any]:
    with contextlib.suppress(CheckFailed):
        return dict(json.loads(stage.command("group", "describe", group, "--json")))
    return {"lag": None, "partitions": []}


def wait_finished(stage: Stage, group: str, partitions: int) -> dict[str, Any]:
    found: dict[str, Any] = {}

    def is_finished() -> bool:
        found.update(describe(stage, group))
        return found["lag"] == 0 and len(found["partitions"]) == partitions

    stage.wait(is_finished, f"{group} has finished every record")
    return found


def total(group: dict[str, Any], column: str) -> int:
    return sum(partition[column] for partition in group["partitions"])


def start_python(stage: Stage, mode: str = "explicit") -> Program:
    return stage.start("python", sys.executable, HERE / "programs/share_worker.py", stage.bootstrap, mode)


def abort_some(stage: Stage) -> None:
    producer = stage.producer({"transactional.id": "aborting"})
    producer.init_transactions()
    producer.begin_transaction()
    for partition in range(PARTITIONS):
        producer.produce("input", b"-1", partition=partition)
    producer.flush()
    producer.abort_transaction()


def check_fates(workers: list[Program], group: dict[str, Any], count: int) -> None:
    decided = decisions("decided", *workers)
    numbers = {(each.partition, each.offset): each.number for each in decided}
    runs = ((run["partition"], range(run["first_exhausted"], run["last_exhausted"] + 1)) for run in group["exhausted"])
    exhausted = {numbers[partition, offset] for partition, offsets in runs for offset in offsets}
    finished = {each.number for each in decided if each.verdict != "RELEASE"}
    check_equal("the finished and the exhausted records", sorted(finished | exhausted), range(count))
    check_equal("the poison records", sorted(exhausted & set(range(7, count, 200))), range(7, count, 200))
    confirmed = Counter(each.number for each in decisions("confirmed", *workers) if each.verdict != "RELEASE")
    check_equal("records that were finished twice", [n for n in confirmed if confirmed[n] + (n in exhausted) > 1], [])
    check_equal("deliveries over the limit", [each for each in decided if each.delivery > 5], [])
    rejected = len(set(range(14, count, 50)) - exhausted)
    counts = [total(group, column) for column in ("accepted", "rejected", "exhausted", "deleted")]
    check_equal("the counts", counts, [count - rejected - len(exhausted), rejected, len(exhausted), 0])


def run_workers(stage: Stage) -> None:
    feed = Feed(stage, lambda number: b"%d" % number)
    configure(stage, "workers", auto_offset_reset="earliest", isolation_level="read_committed")
    configure(stage, "workers", record_lock_duration_ms=3000)
    abort_some(stage)
    workers = [WORKER.start(stage), start_python(stage), WORKER.start(stage), start_python(stage)]

    def wait_progress(*awaited: Program) -> None:
        """Each of the workers, or else any, must finish a record that is written now."""
        first = feed.count
        feed.fill(first + STEP)

        def has_worked() -> bool:
            feed.fill(min(feed.count + 2 * PARTITIONS, first + 10 * STEP))
            groups = [[each] for each in awaited] or [workers]
            return all(any(each.number >= first for each in decisions("confirmed", *group)) for group in groups)

        stage.wait(has_worked, "the workers make progress")

    wait_progress(*workers)
    for hung in workers[:2]:
        hung.send(signal.SIGSTOP)
    wait_progress(*workers[2:])
    # In a cluster, the leaders of three partitions include the coordinator.
    for broker in sorted(set(stage.leaders("input").values())):
        feed.fill(feed.count + STEP)
        workers[-1].kill()
        workers.append(start_python(stage))
        stage.crash(broker, wait_progress)
    workers[2].kill()
    feed.flush()
    wait_finished(stage, "workers", PARTITIONS)
    for hung in workers[:2]:
        hung.send(signal.SIGCONT)
    wait_progress(*workers[:2])
    feed.flush()
    check_fates(workers, wait_finished(stage, "workers", PARTITIONS), feed.count)


def verdicts(number: int) -> list[str]:
    """What a worker decides at each delivery of a record, if no lock expires."""
    if number % 200 == 7:
        return ["RELEASE"] * 5
    return ["RELEASE"] * (number % 10 == 3) + ["REJECT" if number % 50 == 14 else "ACCEPT"]


def run_franz_go(module: str, stage: Stage) -> None:
    """Without a fault, every acknowledgement is confirmed and no other delivery happens. Then a leader crashes."""
    feed = Feed(stage, lambda number: b"%d" % number)
    configure(stage, "workers", auto_offset_reset="earliest", record_lock_duration_ms=60_000)
    feed.fill(STEP)
    feed.flush()
    worker = stage.start("franz-go", GO_SHARE_WORKERS[module], stage.bootstrap)
    expected = [(number, *each) for number in range(STEP) for each in enumerate(verdicts(number), 1)]

    def has_finished() -> bool:
        check_equal("refused acknowledgements", re.findall(r"(?m)^refused .*", worker.log.read_text()), [])
        return len(decisions("confirmed", worker)) >= len(expected)

    stage.wait(has_finished, "every acknowledgement is confirmed")
    wait_finished(stage, "workers", PARTITIONS)
    decided = sorted((each.number, each.delivery, each.verdict) for each in decisions("decided", worker))
    check_equal("the deliveries", decided, expected)

    configure(stage, "workers", record_lock_duration_ms=3000)
    stage.crash(stage.leaders("input")[0])
    feed.fill(2 * STEP)
    feed.flush()
    check_fates([worker], wait_finished(stage, "workers", PARTITIONS), feed.count)


def run_modes(stage: Stage) -> None:
    """Implicit acknowledgement with librdkafka, and a lock that the Java client renews."""
    feed = Feed(stage, lambda _: b"")
    configure(stage, "workers", auto_offset_reset="earliest", record_lock_duration_ms=8000)
    feed.fill(STEP)
    feed.flush()
    implicit = start_python(stage, "implicit")
    check_equal("accepted records", [total(wait_finished(stage, "workers", PARTITIONS), "accepted")], [STEP])
    implicit.kill()
    java, producer = WORKER.start(stage), stage.producer()
    producer.produce("input", b"%d" % SLOW_RECORD)
    producer.flush()
    wait_finished(stage, "workers", PARTITIONS)
    seen = sorted({(each.verdict, each.delivery) for each in decisions("decided", java) if each.number == SLOW_RECORD})
    check_equal("the slow record", seen, [("ACCEPT", 1), ("RENEW", 1)])


def run_tools(stage: Stage) -> None:
    feed, tools = Feed(stage, lambda _: b""), Tools(stage)
    feed.fill(STEP)
    feed.flush()
    ends = [("g", "input", partition, end, 0) for partition, end in feed.ends.items()]
    offsets = r"^(g)\s+(input)\s+(\d+)\s+(\d+)\s+(\d+)\s*$"

    def consume(count: int) -> list[int]:
        output = tools.run("consumer.ConsoleShareConsumer", f"--topic input --group g --max-messages {count}")
        return sorted(map(int, output.split()))

    tools.run("ConfigCommand", "--alter --group g --add-config share.auto.offset.reset=earliest")
    check_equal("the console consumer", consume(STEP), range(STEP))
    tools.check(SHARE_GROUPS, "--list --state", r"^(g)\s+(\w+)", [("g", "Empty")])
    tools.check(SHARE_GROUPS, "--describe --group g", offsets, list(ends))
    tools.run(SHARE_GROUPS, "--reset-offsets --group g --topic input:1 --to-earliest --execute")
    check_equal("the console consumer after a reset", consume(STEP // PARTITIONS), range(1, STEP, PARTITIONS))
    tools.run(SHARE_GROUPS, "--delete-offsets --group g --topic input")
    check_equal("the partitions after --delete-offsets", describe(stage, "g")["partitions"], [])
    worker = start_python(stage)
    stage.wait(lambda: describe(stage, "workers")["partitions"], "the worker has joined")
    members = r"^workers\s+\S+\s+/127.0.0.1\s+rdkafka\s+(\d+)\s+(\S+)"
    tools.check(SHARE_GROUPS, "--describe --members --group workers", members, [(3, "input:0,1,2")])
    worker.kill()
    tools.run(SHARE_GROUPS, "--delete --group g")
    check_equal("the groups", re.findall(r"^(\w+) +share", stage.command("group", "list"), re.MULTILINE), ["workers"])


def run_manual(stage: Stage) -> None:
    """Runs the two workers of the manual's page, each on its own."""
    page = (ROOT / "sq/docs/applications.md").read_text().replace("127.0.0.1:9092", stage.bootstrap)
    for language, name in (("java", "Worker.java"), ("python", "worker.py")):
        (source,) = re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL)
        (stage.directory / name).write_text(source)
    java = (*maven.JAVA, "-cp", WORKER.install(), stage.directory / "Worker.java")
    stage.topic("create", "jobs", {})
    configure(stage, "workers", auto_offset_reset="earliest")
    producer = stage.producer()
    for done, command in enumerate((java, (sys.executable, "-u", stage.directory / "worker.py")), 1):
        for value in (b"20", b"not a number", b"21"):
            producer.produce("jobs", value)
        producer.flush()
        worker = stage.start("worker", *command)
        group = wait_finished(stage, "workers", 1)
        worker.kill()
        check_equal("the results", re.findall(r"^\d+$", worker.log.read_text(), re.MULTILINE), ["400", "441"])
        check_equal("the outcomes", [total(group, "accepted"), total(group, "rejected")], [2 * done, done])
