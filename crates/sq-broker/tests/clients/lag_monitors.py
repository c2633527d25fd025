#!/usr/bin/env python3
"""Lag monitors read __consumer_offsets through snapshots, a coordinator's failure and a deletion. See README.md."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from suite import kafka, maven
from suite.checks import TIMEOUT, expect, wait_until
from suite.cluster import Cluster
from suite.jobs import argument_parser, run_jobs
from suite.ports import reserve_ports
from suite.secured import ADMIN, Secured

VIEW, RECORDS = "__consumer_offsets", 1000
GROUPS = [f"team-{number}" for number in range(6)]
BURROW_CONFIG = """
client-profile.sq.kafka-version = "2.8.0"
httpserver.default.address = "127.0.0.1:{port}"
cluster.sq = {{ class-name = "kafka", servers = {servers}, client-profile = "sq", offset-refresh = 1, topic-refresh = 5 }}
consumer.sq = {{ class-name = "kafka", servers = {servers}, client-profile = "sq", cluster = "sq" }}
"""
# Returns the lag of each group.
Lags = Callable[[], dict[str, int]]


class Scenario(ExitStack):
    def __init__(self, sq: Path, nodes: int, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.brokers = self.enter_context(closing(Cluster(sq, directory, standalone=nodes == 1, steady=True)))
        self.port, guard = reserve_ports()
        self.enter_context(guard)

    def start(self, *command: str, **variables: str) -> None:
        with (self.directory / "monitor.log").open("w") as log:
            process = subprocess.Popen(command, cwd=self.directory, env=os.environ | variables, stdout=log, stderr=log)
        self.callback(self.enter_context(process).kill)

    def get(self, path: str) -> str:
        with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{self.port}{path}", timeout=TIMEOUT) as response:
            return response.read().decode()

    def consumer(self, group: str) -> Consumer:
        return self.enter_context(closing(Consumer({"bootstrap.servers": self.brokers.bootstrap, "group.id": group})))


def burrow(scenario: Scenario) -> Lags:
    config = BURROW_CONFIG.format(port=scenario.port, servers=scenario.brokers.bootstrap.split(","))
    (scenario.directory / "burrow.toml").write_text(config)
    scenario.start("burrow", "--config-dir=.")

    def lags() -> dict[str, int]:
        path = "/v3/kafka/sq/consumer"
        groups = json.loads(scenario.get(path))["consumers"]
        return {group: json.loads(scenario.get(f"{path}/{group}/lag"))["status"]["totallag"] for group in groups}

    return lags


def kminion(scenario: Scenario) -> Lags:
    scenario.start(
        "kminion",
        KAFKA_BROKERS=scenario.brokers.bootstrap,
        MINION_CONSUMERGROUPS_SCRAPEMODE="offsetsTopic",
        EXPORTER_HOST="127.0.0.1",
        EXPORTER_PORT=str(scenario.port),
    )
    pattern = r'consumer_group_topic_lag\{group_id="(.*?)".*} (\d+)'
    return lambda: {group: int(lag) for group, lag in re.findall(pattern, scenario.get("/metrics"))}


def console_consumer(scenario: Scenario) -> Lags:
    """Kafka's own formatter decodes the records."""
    package = "org.apache.kafka.tools.consumer"
    flags = f"--topic {VIEW} --from-beginning --formatter {package}.OffsetsMessageFormatter".split()
    java = (*maven.JAVA, "-cp", kafka.tools_class_path(), "-Dorg.slf4j.simpleLogger.logFile=java.log")
    scenario.start(*java, f"{package}.ConsoleConsumer", "--bootstrap-server", scenario.brokers.bootstrap, *flags)

    def lags() -> dict[str, int]:
        pattern = r'"group":"([^"]+)","topic":"orders".*?"value":(?:null|.*?"offset":(\d+),)'
        offsets = dict(re.findall(pattern, (scenario.directory / "monitor.log").read_text()))
        return {group: RECORDS - int(offset) for group, offset in offsets.items() if offset}

    return lags


def commit(consumer: Consumer, offset: int, metadata: str = "") -> None:
    def is_committed() -> bool:
        # A coordinator may be loading.
        with suppress(KafkaException):
            done = consumer.commit(offsets=[TopicPartition("orders", 0, offset, metadata)], asynchronous=False)
            return not done[0].error
        return False

    wait_until(is_committed, "the offset is committed")


def wait_lags(lags: Lags, offsets: dict[str, int], when: str) -> None:
    def is_right() -> bool:
        with suppress(OSError):
            return lags() == {group: RECORDS - offset for group, offset in offsets.items()}
        return False

    wait_until(is_right, f"the monitor shows the true lag {when}")


def follow(monitor: Callable[[Scenario], Lags], sq: Path, nodes: int, directory: Path) -> None:
    with Scenario(sq, nodes, directory) as scenario:
        brokers = scenario.brokers
        brokers.form(nodes)
        brokers.run("topic", "create", "orders", "--partitions=1")
        producer = Producer({"bootstrap.servers": brokers.bootstrap, "transactional.id": "copy"})
        plain = Producer({"bootstrap.servers": brokers.bootstrap, "enable.idempotence": True})
        for _ in range(RECORDS):
            plain.produce("orders", b"x")
        expect(plain.flush(TIMEOUT), 0, "the unsent records")
        consumers, offsets = {group: scenario.consumer(group) for group in GROUPS}, dict.fromkeys(GROUPS, 40)
        for consumer in consumers.values():
            commit(consumer, 40)
        lags = monitor(scenario)
        wait_lags(lags, offsets, "at its start")

        producer.init_transactions(TIMEOUT)
        for group, end in ((GROUPS[0], producer.abort_transaction), (GROUPS[1], producer.commit_transaction)):
            producer.begin_transaction()
            position = [TopicPartition("orders", 0, 70)]
            producer.send_offsets_to_transaction(position, consumers[group].consumer_group_metadata(), TIMEOUT)
            end(TIMEOUT)
        for offset in range(100, 401):
            commit(consumers[GROUPS[2]], offset, "m" * 4000)
        wait_lags(lags, offsets | {GROUPS[1]: 70, GROUPS[2]: 400}, "after transactions and snapshots")

        # Each coordinator fails once.
        for broker in brokers.live:
            brokers.kill(broker)
            if brokers.standalone:
                brokers.start(broker)
            offsets = dict.fromkeys(GROUPS, 500 + broker)
            for group, consumer in consumers.items():
                commit(consumer, offsets[group])
            wait_lags(lags, offsets, f"after broker {broker} failed")
            if not brokers.standalone:
                brokers.start(broker)
                brokers.wait_healthy()
        brokers.run("group", "delete", offsets.popitem()[0])
        wait_lags(lags, offsets, "after a group was deleted")


def acls(sq: Path, directory: Path) -> None:
    with Secured(sq, directory) as site:
        site.start()
        (directory / "monitor.password").write_text("monitor-password")
        site.shell(f"sq topic create orders {ADMIN}; sq user add monitor --password-file monitor.password {ADMIN}")
        with closing(Consumer(site.login() | {"group.id": "billing"})) as consumer:
            commit(consumer, 40)
        site.shell(f"sq topic describe {VIEW} --json {ADMIN}")
        denied = KafkaError.TOPIC_AUTHORIZATION_FAILED
        for change, expected in (
            ("add --operation read --topic '*' --group own", denied),
            ("add --operation describe --cluster", denied),
            (f"add --operation read --topic {VIEW}", None),
            ("remove --operation describe --cluster", denied),
        ):
            site.shell(f"sq acl {change} --allow-principal User:monitor {ADMIN}")
            with closing(Consumer(site.login("monitor") | {"group.id": "own"})) as consumer:
                consumer.assign([TopicPartition(VIEW, partition, 0) for partition in range(8)])
                errors = [record.error() for record in consumer.consume(1, TIMEOUT)]
                expect([error and error.code() for error in errors], [expected], f"the first fetch after `{change}`")


def main() -> int:
    options = argument_parser(__doc__, jobs=2).parse_args()
    monitors = {"console consumer": console_consumer}
    for monitor in (burrow, kminion):
        if shutil.which(monitor.__name__):
            monitors[monitor.__name__] = monitor
        else:
            print(f"skipping {monitor.__name__}, which is not on PATH", file=sys.stderr)
    jobs = {
        f"{name} {shape}": partial(follow, monitor, options.sq, nodes)
        for name, monitor in monitors.items()
        for shape, nodes in (("standalone", 1), ("cluster", 3))
    }
    return run_jobs(jobs | {"acls": partial(acls, options.sq)}, options)


if __name__ == "__main__":
    sys.exit(main())
