#!/usr/bin/env python3
"""Measures `sq mirror` from one Kafka broker to one sq broker, beside a plain consumer and MirrorMaker 2.

It needs a release build, an idle machine, and room for twice the data.
"""

import argparse
import os
import re
import statistics
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from confluent_kafka import OFFSET_END, Consumer, TopicPartition

from scenarios import mirror_maker
from scenarios.mirror import create_mirror
from scenarios.stage import Stage
from suite import kafka, wire
from suite.checks import CheckFailed
from suite.clients import TOOLS
from suite.cluster import Cluster
from suite.lines import Record

PARTITIONS, BATCH_RECORDS, RECORD_BYTES = 8, 250, 1000
GB_RECORDS = 10**9 // RECORD_BYTES
ROUNDS, WIDE_PARTITIONS, LAG_RECORDS, LAG_RATE = 3, 1000, 5000, 1000


class Writer(wire.Connection):
    def fill(self, topic: str, records: int) -> None:
        """Encodes one batch, and sends it again and again."""
        now_ms = time.time_ns() // 10**6
        batch = wire.encode_batch([Record(now_ms, None, os.urandom(RECORD_BYTES), ()) for _ in range(BATCH_RECORDS)])
        front = struct.pack(">hhiih", -1, -1, 30_000, 1, len(topic)) + topic.encode()
        for index in range(records // BATCH_RECORDS):
            response = self._call(0, 7, front + struct.pack(">iii", 1, index % PARTITIONS, len(batch)) + batch)
            if error := struct.unpack_from(">h", response, 14 + len(topic))[0]:
                raise CheckFailed(f"Produce to {topic}: error {error}")
        os.sync()


def consumer_rate(source: Stage) -> float:
    """The MB/s of Kafka's consumer tool, without its start and the join."""
    tool = [*kafka.PRODUCTION_JAVA, "-cp", kafka.tools_class_path(), "org.apache.kafka.tools.ConsumerPerformance"]
    flags = [f"--bootstrap-server={source.bootstrap}", "--topic=bulk", f"--num-records={GB_RECORDS}"]
    output = subprocess.run([*tool, *flags], capture_output=True, text=True, check=True).stdout
    return float(output.splitlines()[-1].split(",")[-1]) * RECORD_BYTES / 10**6


def copy_rate(stage: Stage, start: Callable[[], object], records: int = GB_RECORDS) -> float:
    """The MB/s from the first sight of a record on sq to the last."""
    start()
    stage.leaders("bulk")
    first: tuple[float, int] | None = None
    with wire.Connection(stage.port) as connection:
        while True:
            now, copied = time.monotonic(), sum(connection.list_offset("bulk", p, -1) for p in range(PARTITIONS))
            if first and copied >= records:
                return (copied - first[1]) * RECORD_BYTES / 10**6 / (now - first[0])
            first = first or ((now, copied) if copied else None)
            time.sleep(0.02)


def lag_ms(source: Stage, stage: Stage, topic: str) -> tuple[float, float]:
    """The p50 and p99 from a send to Kafka until a consumer of sq has the record."""
    partitions, producer = sorted(stage.leaders(topic)), source.producer({"linger.ms": 0})

    def send() -> None:
        began = time.monotonic()
        for index in range(LAG_RECORDS):
            due = began + index / LAG_RATE
            time.sleep(max(0, due - time.monotonic()))
            producer.produce(topic, repr(due).ljust(100), partition=partitions[index % len(partitions)])

    settings = {"group.id": "unused", "enable.auto.commit": False, "enable.partition.eof": True}
    with closing(Consumer(stage.client_settings | settings)) as consumer:
        consumer.assign([TopicPartition(topic, partition, OFFSET_END) for partition in partitions])
        for _ in partitions:
            consumer.poll()
        # The first pass opens each partition's files on both sides.
        for _ in range(2):
            sender, lags = threading.Thread(target=send), list[float]()
            sender.start()
            while len(lags) < LAG_RECORDS:
                if not (message := consumer.poll()).error():
                    lags.append(1000 * (time.monotonic() - float(message.value())))
            sender.join()
    return statistics.median(lags), statistics.quantiles(lags, n=100)[-1]


def process_directory(stage: Stage) -> Path:
    assert isinstance(stage.brokers, Cluster)
    return Path(f"/proc/{stage.brokers.processes[1].pid}")


def peak_mib(stage: Stage) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", (process_directory(stage) / "status").read_text())[0]) >> 10


def connections(source: Stage, stage: Stage) -> int:
    sockets = {os.readlink(each) for each in (process_directory(stage) / "fd").iterdir() if each.exists()}
    rows = [line.split() for table in ("tcp", "tcp6") for line in Path("/proc/net", table).read_text().splitlines()]
    return sum(row[2].endswith(f":{source.port:04X}") and f"socket:[{row[9]}]" in sockets for row in rows)


def measure(sq: Path, directory: Path, source: Stage, brokers: kafka.Kafka, gigabytes: int) -> None:
    def new_sq() -> Stage:
        return Stage(sq, Path(tempfile.mkdtemp(dir=directory)), 1, "mirror.topics_interval_ms = 1000\n")

    source.topic("create", "bulk", {}, f"--partitions={PARTITIONS}")

    def is_served() -> bool:
        with suppress(wire.WireError):
            return bool(source.end_offsets("bulk"))
        return False

    source.wait(is_served, "Kafka serves the topic")
    with Writer(source.port) as writer:
        writer.fill("bulk", GB_RECORDS)
    for _ in range(ROUNDS):
        consumer = consumer_rate(source)
        with new_sq() as stage:
            mirror = copy_rate(stage, lambda: create_mirror(source, stage))
        print(f"First copy: {mirror:.0f} MB/s, a consumer {consumer:.0f} MB/s, {mirror / consumer:.2f}x", flush=True)

    with new_sq() as stage:
        rate = copy_rate(stage, lambda: mirror_maker.start_mirror_maker(stage, brokers, kafka.PRODUCTION_JAVA))
        print(f"MirrorMaker 2: {rate:.0f} MB/s", flush=True)

    with new_sq() as stage:
        copy_rate(stage, lambda: create_mirror(source, stage, "--topics=bulk|lag.*"))
        small = peak_mib(stage)
        stage.command("mirror", "pause", "old")
        with Writer(source.port) as writer:
            writer.fill("bulk", (gigabytes - 1) * GB_RECORDS)
        rate = copy_rate(stage, lambda: stage.command("mirror", "resume", "old"), gigabytes * GB_RECORDS)
        print(f"Peak memory: {small} MiB after 1 GB, {peak_mib(stage)} MiB after {gigabytes} GB at {rate:.0f} MB/s")
        for count in (PARTITIONS, WIDE_PARTITIONS):
            source.topic("create", f"lag-{count}", {}, f"--partitions={count}")
            p50, p99 = lag_ms(source, stage, f"lag-{count}")
            print(f"{count} partitions: lag p50 {p50:.1f} ms, p99 {p99:.1f} ms", end=", ")
            print(f"{connections(source, stage)} connections", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sq", type=Path, default=TOOLS.parent / "release" / "sq", help="binary to measure")
    parser.add_argument("--gigabytes", type=int, default=10, choices=range(2, 101), metavar="2..100")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=TOOLS.parent) as name:
        directory, settings = Path(name), {"group.initial.rebalance.delay.ms": 0, "offsets.topic.num.partitions": 1}
        brokers = kafka.Kafka(directory, 1, settings, java=(*kafka.PRODUCTION_JAVA, "-Xmx1g"))
        with Stage(options.sq, directory, 1, kafka=brokers) as source:
            measure(options.sq, directory, source, brokers, options.gigabytes)


if __name__ == "__main__":
    main()
