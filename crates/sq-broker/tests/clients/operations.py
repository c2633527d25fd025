#!/usr/bin/env python3
"""Grows each fixture into a cluster, then drains the seed, replaces a disk and repairs damage."""

import argparse
import json
import shutil
import sys
import tarfile
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, TopicPartition

from suite import wire
from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.clients import HERE
from suite.cluster import Cluster
from suite.group import SILENT
from suite.jobs import argument_parser, run_jobs
from suite.traffic import TOPIC, Traffic

FIXTURES = ("v1-clean", "v1-killed", "v2-killed", "v2-cluster")
# The fixtures age, so their committed offsets must not expire.
CONFIG = """
cluster.repair_delay_ms = 2000
scrub.pause_ms = 5000
group.offsets_retention_ms = 3000000000000
"""
# The broker rewrites a batch's offset and leader epoch, which precede this position.
MAGIC = 16


def check_partition(connection: wire.Connection, topic: str, index: int, expected: Any) -> None:
    bounds = [connection.list_offset(topic, index, timestamp) for timestamp in (-2, -1)]
    if bounds != [expected["start"], expected["end"]]:
        raise CheckFailed(f"{topic}-{index} spans {bounds}, expected {expected['start']} to {expected['end']}")
    for sent in expected["batches"]:
        _, data = connection.fetch(topic, index, max(sent["offset"], expected["start"]), max_wait_ms=10_000)
        stored = [(batch.base_offset, batch.raw[MAGIC:]) for batch in wire.split(data, decode=False)]
        if stored[:1] != [(sent["offset"], bytes.fromhex(sent["hex"])[MAGIC:])]:
            raise CheckFailed(f"{topic}-{index} differs at offset {sent['offset']}")


def check_fixture(cluster: Cluster, expected: Any) -> None:
    with wire.Connection(cluster.ports[cluster.live[0]]) as connection:
        for name, topic in expected["topics"].items():
            for index, partition in enumerate(topic["partitions"]):
                check_partition(connection, name, index, partition)
    for name, group in expected["groups"].items():
        settings = {"bootstrap.servers": cluster.bootstrap, "group.id": name, "logger": SILENT}
        with closing(Consumer(settings)) as consumer:
            (found,) = consumer.committed([TopicPartition("rolled", 0)], timeout=TIMEOUT)
        if found.offset != group["offset"]:
            raise CheckFailed(f"group {name} is at {found}, expected offset {group['offset']}")


def remove_seed(cluster: Cluster) -> None:
    cluster.run("cluster", "drain", 1)
    cluster.run("cluster", "decommission", 1)
    cluster.wait_exit(1)
    shutil.rmtree(cluster.data_dir(1))


def replace_disk(cluster: Cluster) -> None:
    broker = cluster.partitions("rolled")[0]["leader"]
    cluster.kill(broker)
    shutil.rmtree(cluster.data_dir(broker))
    cluster.add(replaces=broker)
    cluster.run("cluster", "drain", broker)
    cluster.run("cluster", "decommission", broker)


def repair_damage(cluster: Cluster) -> None:
    """Corrupts one record on two of its three replicas."""
    value = b"rolled-0-4."

    def intact_copies() -> list[Path]:
        try:
            return [path for path in cluster.directory.glob("*/@segments/*-*/0/*.wal") if value in path.read_bytes()]
        except FileNotFoundError:
            # A replica was replaced during the search.
            return intact_copies()

    wait_until(lambda: len(intact_copies()) == 3, "the record has exactly three copies")
    for path in intact_copies()[:2]:
        with path.open("r+b") as file:
            file.seek(file.read().index(value))
            file.write(b"X")
    wait_until(lambda: len(intact_copies()) == 3, "the damaged replicas are repaired")


def run_scenario(fixture: str, options: argparse.Namespace, directory: Path) -> None:
    with tarfile.open(HERE.parent / "fixtures" / f"{fixture}.tar.gz") as archive:
        archive.extractall(directory, filter="data")
    expected = json.loads((directory / "expected.json").read_text())
    with closing(Cluster(options.sq, directory, CONFIG)) as cluster:
        (directory / "data").rename(cluster.data_dir(1))
        cluster.form(options.nodes)
        check_fixture(cluster, expected)
        for topic in expected["topics"]:
            cluster.run("topic", "alter", topic, "--replication-factor=3")
        with closing(Traffic(cluster)) as traffic:
            for step in (remove_seed, replace_disk, repair_damage):
                traffic.wait_progress()
                traffic.commit()
                for topic in (*expected["topics"], TOPIC):
                    cluster.wait_replicated(topic)
                step(cluster)
                cluster.wait_healthy()
                check_fixture(cluster, expected)
                traffic.check_commit()
            traffic.finish()


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.set_defaults(nodes=4)
    options = parser.parse_args()
    if options.nodes < 4:
        parser.error("needs at least 4 nodes")
    return run_jobs({fixture: partial(run_scenario, fixture, options) for fixture in FIXTURES}, options)


if __name__ == "__main__":
    sys.exit(main())
