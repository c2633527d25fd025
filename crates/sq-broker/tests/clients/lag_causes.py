#!/usr/bin/env python3
"""Stages each cause of lag with librdkafka, under both group protocols, and follows the remedy. See README.md."""

import json
import re
import shlex
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from suite.checks import TIMEOUT, CheckFailed, expect, expect_in, wait_until
from suite.cluster import Cluster
from suite.jobs import argument_parser, run_jobs

# Each is also the id of its group.
PROTOCOLS = ("classic", "consumer")
PARTITIONS = 3
CONFIG = """
http.listen = "127.0.0.1:0"
group.consumer_heartbeat_interval_ms = 1000
"""


@contextmanager
def repeating(step: Callable[[], object]) -> Iterator[None]:
    """Runs `step` again and again in a thread."""
    stop = threading.Event()

    def run() -> None:
        while not stop.is_set():
            step()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@dataclass
class Stage:
    """A topic `t` under load, and two groups that read it. A test changes the fields while they run."""

    cluster: Cluster
    stack: ExitStack
    # Of each partition, per half second.
    written: list[int] = field(default_factory=lambda: [2] * PARTITIONS)
    seconds_per_record: float = 0
    stores_offsets: bool = True
    paused: set[int] = field(default_factory=set)
    read: dict[str, set[tuple[int, int]]] = field(default_factory=lambda: {group: set() for group in PROTOCOLS})

    def settings(self) -> dict[str, Any]:
        return {"bootstrap.servers": self.cluster.bootstrap, "log_level": 0}

    def write(self, producer: Producer) -> None:
        for partition, count in enumerate(self.written):
            for _ in range(count):
                producer.produce("t", b"x" * 1000, partition=partition)
        producer.poll(0)
        time.sleep(0.5)

    def consume(self, group: str, consumer: Consumer, paused: set[int]) -> None:
        for partition in consumer.assignment():
            if (partition.partition in self.paused) != (partition.partition in paused):
                (consumer.resume if partition.partition in paused else consumer.pause)([partition])
                paused ^= {partition.partition}
        message = consumer.poll(0.1)
        if message is None or message.error() or message.topic() != "t":
            return
        time.sleep(self.seconds_per_record)
        partition, offset = message.partition() or 0, message.offset() or 0
        self.read[group].add((partition, offset))
        if self.stores_offsets:
            try:
                consumer.store_offsets(offsets=[TopicPartition("t", partition, offset + 1)])
            except KafkaException:
                # The partition has just been revoked.
                return

    def join(
        self, count: int = 1, name: str = "app", topics: tuple[str, ...] = ("t",), reset: str = "earliest"
    ) -> ExitStack:
        """Adds members to both groups, until the result is closed."""
        members = self.stack.enter_context(ExitStack())
        for group in PROTOCOLS * count:
            own = {"group.id": group, "group.protocol": group, "client.id": f"{name}-{group}"}
            own |= {"auto.offset.reset": reset}
            consumer = Consumer(self.settings() | own | {"enable.auto.offset.store": False})
            members.enter_context(closing(consumer)).subscribe(list(topics))
            members.enter_context(repeating(partial(self.consume, group, consumer, set())))
        return members

    def describe(self, group: str) -> dict[str, Any]:
        try:
            return dict(json.loads(self.cluster.run("group", "describe", group, "--json", "--timeout-ms=3000")))
        except CheckFailed:
            return {"cause": "unknown", "partitions": [], "explanation": "", "missed": None}

    def wait_for(self, cause: str | None, *passing: str) -> list[str]:
        """Returns each group's explanation. Only the `passing` causes may be named before."""
        texts: dict[str, str] = {}

        def is_named() -> bool:
            for group in set(PROTOCOLS) - texts.keys():
                found = self.describe(group)
                if found["cause"] == cause and any(row["committed"] for row in found["partitions"]):
                    texts[group] = found["explanation"]
                elif cause and found["cause"] not in (cause, None, "unknown", "rebalancing", *passing):
                    raise CheckFailed(f"{group} is {found['cause']} in place of {cause}: {found['explanation']}")
            time.sleep(1)
            return len(texts) == len(PROTOCOLS)

        wait_until(is_named, f"the cause is {cause}")
        if cause:
            print(f"{cause}: {texts[PROTOCOLS[0]]}")
        return [texts[group] for group in PROTOCOLS]

    def follow(self, text: str, start: str, **values: object) -> str:
        """Runs the command in `text` that begins with `start`."""
        [command] = [each for each in re.findall(r"`(.*?)`", text) if each.startswith(start)]
        expect_in(command, " --bootstrap ")
        words = shlex.split(re.sub(r" --bootstrap \S+", "", command))[1:]
        return self.cluster.run(*(values.get(word, word) for word in words))


def healthy(stage: Stage) -> None:
    """The groups also read a topic that they never commit, and that ends in a marker."""
    stage.cluster.run("topic", "create", "control")
    producer = Producer(stage.settings() | {"transactional.id": "control"})
    producer.init_transactions(TIMEOUT)

    def transact() -> None:
        producer.begin_transaction()
        producer.produce("control", b"x")
        producer.commit_transaction(TIMEOUT)
        time.sleep(1)

    stage.join(2, topics=("t", "control"))
    stage.wait_for(None)
    with repeating(transact):
        for _ in range(30):
            causes = {group["cause"] for group in json.loads(stage.cluster.run("group", "list", "--json"))}
            expect(causes - {"unknown", "rebalancing"}, {None}, "the causes at rest")
            time.sleep(1)
    stage.written = [0] * PARTITIONS
    for group in PROTOCOLS:
        wait_until(lambda group=group: stage.describe(group).get("lag") == 0, f"{group} has no lag")  # type: ignore[misc]
        expect_in(stage.describe(group)["explanation"], "It commits no offsets in control")


def no_members(stage: Stage) -> None:
    with stage.join():
        stage.wait_for(None)
    stage.wait_for("no-members")
    metrics = "".join(map(stage.cluster.metrics, stage.cluster.live))
    for group in PROTOCOLS:
        expect_in(metrics, f'sq_group_lag_cause{{group="{group}",cause="no-members"}} 1\n', 1)
    stage.join()


def quota(stage: Stage) -> None:
    stage.join()
    stage.wait_for(None)
    stage.cluster.run("quota", "set", "--default-client-id", "consumer_byte_rate=3000")
    text, _ = stage.wait_for("quota")
    expect_in(stage.follow(text, "sq quota list"), "consumer_byte_rate")
    stage.cluster.run("quota", "set", "--default-client-id", "consumer_byte_rate=10MiB")


def open_transaction(stage: Stage) -> None:
    stage.join()
    stage.wait_for(None)
    producer = Producer(stage.settings() | {"transactional.id": "forgotten", "transaction.timeout.ms": 600_000})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    producer.produce("t", b"x", partition=1)
    producer.flush(TIMEOUT)
    text, _ = stage.wait_for("open-transaction")
    expect_in(text, "of t/1")
    expect_in(stage.follow(text, "sq transaction list"), "forgotten")
    stage.follow(text, "sq transaction abort", ID="forgotten")


def member_leaving(stage: Stage) -> None:
    stage.join()
    stage.wait_for(None)
    stage.seconds_per_record = 0.15

    def crash() -> None:
        with stage.join(name="flaky"):
            time.sleep(6)

    with repeating(crash):
        texts = stage.wait_for("member-leaving", "too-slow", "catching-up", "stuck")
    for group, text in zip(PROTOCOLS, texts, strict=True):
        expect_in(text, f'Client "flaky-{group}" on 127.0.0.1 has left')
    stage.join(2)


def stuck(stage: Stage) -> None:
    members = stage.join(PARTITIONS)
    stage.wait_for(None)
    stage.paused = {1}
    texts = stage.wait_for("stuck")
    expect(stage.follow(texts[0], "sq consume"), "x" * 1000 + "\n")
    members.close()
    for text in texts:
        expect_in(text, "In t/1,")
        stage.follow(text, "sq group reset")
    stage.paused = set()
    stage.join()


def not_committing(stage: Stage) -> None:
    stage.join()
    stage.wait_for(None)
    stage.stores_offsets = False
    stage.wait_for("not-committing")
    stage.stores_offsets = True


def hot_partition(stage: Stage) -> None:
    stage.join(PARTITIONS)
    stage.wait_for(None)
    stage.written, stage.seconds_per_record = [1, 1, 16], 0.06
    expect_in(stage.wait_for("hot-partition")[0], "t/2 gets")
    stage.written = [2] * PARTITIONS


def idle_members(stage: Stage) -> None:
    stage.join(5)
    stage.wait_for(None)
    stage.written, stage.seconds_per_record = [10] * PARTITIONS, 0.1
    text, _ = stage.wait_for("idle-members")
    expect_in(text, "2 of its 5 members idle")
    stage.follow(text, "sq topic alter", N=5)
    stage.written = [1] * PARTITIONS
    wait_until(lambda: stage.describe("consumer")["cause"] != "idle-members", "the members have partitions")


def too_slow(stage: Stage) -> None:
    stage.join()
    stage.wait_for(None)
    stage.written, stage.seconds_per_record = [4] * PARTITIONS, 0.075
    expect_in(stage.wait_for("too-slow")[0], "add consumers, up to the 3 partitions")
    stage.join(2)


def unavailable(stage: Stage) -> None:
    stage.cluster.run("topic", "create", "single", "--replication-factor=1")
    stage.join(topics=("t", "single"))
    stage.wait_for(None)
    [leader] = [partition["leader"] for partition in stage.cluster.partitions("single")]
    stage.cluster.kill(leader)
    wait_until(lambda: "single/0." in stage.describe("classic")["explanation"], "only that partition is named")
    stage.wait_for("unavailable")
    stage.cluster.start(leader)


def missed(stage: Stage) -> None:
    """A running member is overtaken, and goes on at the end."""
    stage.join(reset="latest")
    stage.wait_for(None)
    stage.paused = {0}
    time.sleep(5)
    stage.cluster.run("topic", "trim", "t", "--partition=0", "--all", "--yes")
    time.sleep(2)
    stage.paused = set()
    stage.wait_for(None)

    def unread(group: str) -> int:
        offsets = [offset for partition, offset in stage.read[group].copy() if partition == 0]
        return max(offsets) - min(offsets) + 1 - len(offsets)

    for group in PROTOCOLS:
        wait_until(partial(unread, group), f"{group} has skipped records")
        # A paused client drops what it has fetched ahead, and asks for it again.
        wait_until(lambda group=group: stage.describe(group)["missed"] == unread(group), "the count is exact")  # type: ignore[misc]
    for group in PROTOCOLS:
        text = stage.describe(group)["missed_explanation"]
        print(text)
        stage.follow(text, "sq group undo")
        wait_until(lambda group=group: not unread(group), f"{group} has read them")  # type: ignore[misc]
        expect(stage.describe(group)["missed"], 0)


def run(sq: Path, case: Callable[[Stage], None], directory: Path) -> None:
    is_cluster = case in (healthy, unavailable, missed)
    with (
        closing(Cluster(sq, directory, CONFIG, standalone=not is_cluster, steady=True)) as cluster,
        ExitStack() as stack,
    ):
        cluster.form(3 if is_cluster else 1)
        cluster.run("topic", "create", "t", f"--partitions={PARTITIONS}")
        stage = Stage(cluster, stack)
        stack.enter_context(repeating(partial(stage.write, Producer(stage.settings()))))
        case(stage)
        # Each case ends with its remedy.
        stage.wait_for(None)


def main() -> int:
    options = argument_parser(__doc__, jobs=4).parse_args()
    causes = (no_members, quota, open_transaction, member_leaving, stuck, not_committing, hot_partition, idle_members)
    cases = (healthy, *causes, too_slow, unavailable, missed)
    return run_jobs({case.__name__.replace("_", " "): partial(run, options.sq, case) for case in cases}, options)


if __name__ == "__main__":
    sys.exit(main())
