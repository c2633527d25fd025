#!/usr/bin/env python3
"""Measures how exact quotas are, what a throttled flood costs others, and reads within a rack.

It needs a release build and an idle machine.
"""

import argparse
import multiprocessing
import statistics
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from confluent_kafka import OFFSET_END, Consumer, Producer, TopicPartition

from suite import wire
from suite.checks import TIMEOUT
from suite.clients import TOOLS
from suite.deployment import Deployment
from suite.lines import Record
from suite.racks import rack_bytes, three_racks

RATE, SECONDS, ROUNDS = 2_000_000, 30, 5
BATCH = [Record(1, None, bytes(1000), ())] * 50


def pipelining_producer(port: int) -> None:
    producer = Producer({"bootstrap.servers": f"127.0.0.1:{port}", "client.id": "flood", "batch.size": 50_000})
    while True:
        while len(producer) > 5000:
            producer.poll(0.05)
        producer.produce("flood", bytes(1000))


def reconnecting_producer(port: int) -> None:
    """It ignores `throttle_time_ms`."""
    while True:
        with wire.Connection(port) as connection:
            connection.produce("flood", 0, BATCH)


@contextmanager
def flood(port: int, *producers: Any) -> Iterator[None]:
    processes = [multiprocessing.Process(target=producer, args=(port,)) for producer in producers]
    for process in processes:
        process.start()
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.join()


def produce_p99_us(bootstrap: str) -> float:
    """One record in flight, 200 times a second."""
    producer = Producer({"bootstrap.servers": bootstrap, "client.id": "quiet", "linger.ms": 0})
    times = []
    for _ in range(1100):
        began = time.perf_counter()
        producer.produce("quiet", bytes(1000))
        producer.flush(TIMEOUT)
        times.append(time.perf_counter() - began)
        time.sleep(0.005)
    return statistics.quantiles(times[100:], n=100)[98] * 1e6


def report(name: str, values: list[float]) -> None:
    print(f"{name}: {statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})", flush=True)


def quotas(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, config="topic.retention.ms = -1") as broker:

        def run(*words: str) -> None:
            subprocess.check_output([broker.sq, *words, f"--bootstrap={broker.bootstrap}"])

        def stored_bytes() -> int:
            with wire.Connection(broker.port) as connection:
                return int(connection.list_offset("flood", 0, -1)) * len(wire.encode_batch(BATCH)) // len(BATCH)

        run("topic", "create", "flood")
        run("quota", "set", "--default-client-id", f"producer_byte_rate={RATE}")
        floods = {"pipelining": [pipelining_producer], "reconnecting": [reconnecting_producer] * 4}
        for name, producers in floods.items():
            before = stored_bytes()
            with flood(broker.port, *producers):
                time.sleep(SECONDS)
                report(f"{name}, share of the quota", [(stored_bytes() - before) / RATE / SECONDS])
        alone, beside = [], []
        for _ in range(ROUNDS):
            alone.append(produce_p99_us(broker.bootstrap))
            with flood(broker.port, pipelining_producer, reconnecting_producer):
                time.sleep(2)
                beside.append(produce_p99_us(broker.bootstrap))
        report("quiet p99 alone, µs", alone)
        report("quiet p99 beside the flood, µs", beside)
        report("ratio", [b / a for a, b in zip(alone, beside, strict=True)])


def tail_p50_us(bootstrap: str, rack: str) -> float:
    """From produce to delivery, 200 times a second."""
    producer = Producer({"bootstrap.servers": bootstrap, "linger.ms": 0})
    done = threading.Event()

    def write() -> None:
        while not done.wait(0.005):
            producer.produce("t", struct.pack("d", time.perf_counter()) + bytes(1000))
            producer.poll(0)

    writer, times = threading.Thread(target=write), []
    with closing(Consumer({"bootstrap.servers": bootstrap, "group.id": "g", "client.rack": rack})) as consumer:
        consumer.assign([TopicPartition("t", 0, OFFSET_END)])
        writer.start()
        for _ in range(1200):
            record: Any = consumer.poll(TIMEOUT)
            times.append(time.perf_counter() - struct.unpack_from("d", record.value())[0])
    done.set()
    writer.join()
    producer.flush(TIMEOUT)
    return statistics.median(times[200:]) * 1e6


def racks(sq: Path, directory: Path) -> None:
    with three_racks(sq, directory) as cluster:
        cluster.run("topic", "create", "t", "--partitions=1", "--config=segment.bytes=256KiB")
        leader, follower = [], []
        for _ in range(ROUNDS):
            leader.append(tail_p50_us(cluster.bootstrap, ""))
            follower.append(tail_p50_us(cluster.bootstrap, f"RACK{cluster.partitions('t')[0]['leader'] % 3 + 1}"))
        report("tail p50 from the leader, µs", leader)
        report("tail p50 from a follower, µs", follower)
        report("ratio", [f / each for each, f in zip(leader, follower, strict=True)])
        near, far = rack_bytes(cluster)
        report("percent of bytes that crossed racks", [100 * far / (near + far)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sq", type=Path, default=TOOLS.parent / "release" / "sq", help="binary under test")
    options = parser.parse_args()
    for measure in (quotas, racks):
        with tempfile.TemporaryDirectory(dir=TOOLS.parent) as directory:
            measure(options.sq, Path(directory))


if __name__ == "__main__":
    main()
