#!/usr/bin/env python3
"""Tests quotas, dynamic settings and reads within a rack with real clients. See README.md."""

import itertools
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, Producer, ThrottleEvent, TopicPartition

from suite import maven
from suite.checks import TIMEOUT, CheckFailed, expect, wait_until
from suite.clients import ENVIRONMENT, TOOLS
from suite.cluster import Cluster
from suite.group import SILENT
from suite.jobs import argument_parser, run_jobs
from suite.process import Client
from suite.racks import metric, rack_bytes, three_racks


def read_all(consumer: Consumer, count: int) -> list[bytes | None]:
    records: list[Any] = []

    def has_all() -> bool:
        records.extend(consumer.consume(count - len(records), 0.1))
        return len(records) == count

    wait_until(has_all, f"{count} records are read")
    return [record.value() for record in records]


def quotas(cluster: Cluster) -> None:
    """Settings and quotas reach every broker, also one that was down. Throttled clients lose nothing."""
    cluster.run("topic", "create", "t", "--partitions=1")
    cluster.kill(3)
    cluster.run("quota", "set", "--client-id=flood", "producer_byte_rate=200kB", "consumer_byte_rate=200kB")
    cluster.run("config", "set", "num.partitions=2")
    cluster.run("config", "set", "num.partitions=5", "--broker=3")
    try:
        cluster.run("config", "unset", "log.retention.ms")
    except CheckFailed as error:
        expect("cannot tell what this would delete: broker 3 is not running" in str(error), True)
    else:
        raise CheckFailed("a retention changed without a check of the broker that is down")
    cluster.start(3)
    cluster.wait_healthy()
    for broker, partitions in ((1, 2), (3, 5)):
        cluster.run("topic", "create", f"by-{broker}", broker=broker)
        expect(len(cluster.partitions(f"by-{broker}")), partitions)

    throttled: list[ThrottleEvent] = []
    settings = {"bootstrap.servers": cluster.bootstrap, "client.id": "flood", "logger": SILENT}
    settings |= {"throttle_cb": throttled.append}
    values = [os.urandom(10_000) for _ in range(80)]
    producer = Producer(settings | {"enable.idempotence": True, "batch.size": 50_000})
    for value in values:
        producer.produce("t", value)
    expect((producer.flush(TIMEOUT), bool(throttled)), (0, True))
    throttled.clear()
    consumer = Consumer(settings | {"group.id": "g"})
    consumer.assign([TopicPartition("t", 0, 0)])
    expect((read_all(consumer, len(values)) == values, bool(throttled)), (True, True))
    consumer.close()
    expect(metric(cluster, 'sq_client_throttled_seconds_total{user="ANONYMOUS",client_id="flood"}') > 1, True)


def racks(cluster: Cluster) -> None:
    """librdkafka reads committed records and Java all of them, while segments roll and each broker is killed."""
    cluster.run("topic", "create", "t", "--partitions=1", "--config=segment.bytes=32768")
    rack = f"RACK{cluster.partitions('t')[0]['leader'] % 3 + 1}"
    settings = {"bootstrap.servers": cluster.bootstrap, "logger": SILENT, "reconnect.backoff.max.ms": 200}
    producer = Producer(settings | {"transactional.id": "p", "connections.max.idle.ms": 3000})
    producer.init_transactions(TIMEOUT)
    consumer = Consumer(settings | {"group.id": "g", "client.rack": rack, "auto.offset.reset": "error"})
    consumer.assign([TopicPartition("t", 0, 0)])
    numbers = itertools.count()

    def write_and_read() -> None:
        for is_commit in (True, False, True) * 3:
            values = [f"{next(numbers):1000}".encode() for _ in range(10)]
            producer.begin_transaction()
            for value in values:
                producer.produce("t", value)
            producer.flush(TIMEOUT)
            (producer.commit_transaction if is_commit else producer.abort_transaction)(TIMEOUT)
            if is_commit:
                expect(read_all(consumer, len(values)), values)

    write_and_read()
    properties = cluster.directory / "client.properties"
    properties.write_text(f"client.rack={rack}\n")
    command = [*maven.JAVA, "-cp", f"{TOOLS}/java/classes:{TOOLS}/java/lib/*", "SqClient", "consume"]
    command += [cluster.bootstrap, "t", "start", "90"]
    with Client("java", command, ENVIRONMENT | {"SQ_TEST_PROPERTIES": str(properties)}) as java:
        expect([int(record.value) for _, record in java.finish(TIMEOUT).records], list(range(90)))
    near, far = rack_bytes(cluster)
    expect((near > 170_000, far), (True, 0))
    for broker in (1, 2, 3):
        cluster.kill(broker)
        write_and_read()
        cluster.start(broker)
        cluster.wait_healthy()
    consumer.close()


def way_back(cluster: Cluster) -> None:
    """kcat's old librdkafka leaves a follower at once when that stops serving it."""
    cluster.run("topic", "create", "t", "--partitions=1")
    rack = f"RACK{cluster.partitions('t')[0]['leader'] % 3 + 1}"
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "logger": SILENT})
    command = ["kcat", "-C", "-b", cluster.bootstrap, "-t", "t", "-o", "beginning", "-c2", f"-Xclient.rack={rack}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as kcat, ExitStack() as stack:
        stack.callback(kcat.kill)
        producer.produce("t", b"near")
        wait_until(lambda: producer.flush(0) == 0 and rack_bytes(cluster)[0] > 0, "a follower has served kcat")
        cluster.run("config", "set", "cluster.rack_local_reads=false")
        # A fetch that is still waiting would get the record.
        time.sleep(2)
        producer.produce("t", b"far")
        expect((producer.flush(TIMEOUT), kcat.communicate(timeout=TIMEOUT)[0]), (0, b"near\nfar\n"))


def main() -> int:
    options = argument_parser(__doc__, jobs=3).parse_args()

    def clustered(test: Callable[[Cluster], None], directory: Path) -> None:
        with three_racks(options.sq, directory, "transaction.log_partitions = 1") as cluster:
            test(cluster)

    tests = {test.__name__: partial(clustered, test) for test in (racks, way_back, quotas)}
    return run_jobs(tests, options)


if __name__ == "__main__":
    sys.exit(main())
