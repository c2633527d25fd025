#!/usr/bin/env python3
"""Measures the CPU that a broker spends on the lag of 1,000 groups on 10,000 partitions, beside a build that lacks it.

It needs release builds and an idle machine.
"""

import argparse
import os
import struct
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition

from suite import wire
from suite.checks import TIMEOUT
from suite.cluster import Cluster

TOPICS, PARTITIONS, PER_GROUP = 100, 100, 10
ROUND_SECONDS, ROUNDS_PER_SCRAPE, SCRAPES = 5, 3, 4
ALL = [(f"t{topic}", partition) for topic in range(TOPICS) for partition in range(PARTITIONS)]


def text(name: str) -> bytes:
    return struct.pack(">h", len(name)) + name.encode()


class Subject:
    def __init__(self, sq: Path, stack: ExitStack) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.broker = stack.enter_context(
            closing(Cluster(sq, directory, 'http.listen = "127.0.0.1:0"', standalone=True))
        )
        self.broker.form(1)
        for topic in range(TOPICS):
            self.broker.run("topic", "create", f"t{topic}", f"--partitions={PARTITIONS}")
        self.broker.run("group", "reset", "g0", "--topic=t0", "--partition=0", "--to-earliest")
        settings = {"bootstrap.servers": self.broker.bootstrap, "log_level": 0}
        self.producer = Producer(settings | {"linger.ms": 100})
        self.consumer = stack.enter_context(
            closing(Consumer(settings | {"group.id": "none", "enable.auto.commit": False}))
        )
        self.consumer.assign([TopicPartition(*each, 0) for each in ALL])
        self.connection, self.rounds = stack.enter_context(wire.Connection(self.broker.port)), 0

    def work(self) -> None:
        """Each partition gets a record, which is fetched. Each group commits, and stays one record behind."""
        for topic, partition in ALL:
            self.producer.produce(topic, bytes(1000), partition=partition)
        self.producer.flush(TIMEOUT)
        self.consumer.consume(len(ALL), 1)
        for first in range(0, len(ALL), PER_GROUP):
            own = ALL[first : first + PER_GROUP]
            offsets = b"".join(struct.pack(">iqh", partition, self.rounds, 0) for _, partition in own)
            head = text(f"g{first // PER_GROUP}") + struct.pack(">ihqi", -1, 0, -1, 1) + text(own[0][0])
            self.connection.commit(head + struct.pack(">i", len(own)) + offsets)
        self.rounds += 1

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.broker.processes[1].pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(subjects: list[Subject], is_loaded: bool, scrapes: int) -> list[float]:
    """Percent of a core."""
    began, before = time.monotonic(), [subject.cpu_seconds() for subject in subjects]
    for number in range(1, scrapes * ROUNDS_PER_SCRAPE + 1):
        for subject in subjects:
            if is_loaded:
                subject.work()
            if number % ROUNDS_PER_SCRAPE == 0:
                subject.broker.metrics(1)
        time.sleep(max(0, began + number * ROUND_SECONDS - time.monotonic()))
    seconds = time.monotonic() - began
    return [100 * (subject.cpu_seconds() - old) / seconds for subject, old in zip(subjects, before, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sq", type=Path, required=True, help="binary under test")
    parser.add_argument("--baseline", type=Path, required=True, help="a binary that does not sample lag")
    options = parser.parse_args()
    with ExitStack() as stack:
        subjects = [Subject(sq, stack) for sq in (options.sq, options.baseline)]
        measure(subjects, True, 2)
        for name, is_loaded in (("moving", True), ("standing", False)):
            own, baseline = measure(subjects, is_loaded, SCRAPES)
            print(f"{name} offsets: {own:.1f}% of a core, against {baseline:.1f}%", flush=True)
        for words in (("list",), ("describe", "g500")):
            began = time.monotonic()
            subjects[0].broker.run("group", *words, "--json")
            print(f"sq group {words[0]}: {time.monotonic() - began:.3f} s")


if __name__ == "__main__":
    main()
