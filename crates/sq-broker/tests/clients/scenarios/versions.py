"""The oldest and the newest request versions, where the comparison with Kafka cannot show them."""

import re
import subprocess

from comparison.codec import Protocol
from comparison.run import Broker
from suite import kafka
from suite.checks import TIMEOUT, CheckFailed
from suite.clients import GO_CLIENT
from suite.cluster import Cluster
from suite.lines import Record, to_line

from .stage import Stage, check_equal

# The default of Telegraf's consumer.
TOO_OLD = "0.10.2.0"
NOT_COORDINATOR, REBOOTSTRAP_REQUIRED = 16, 129


def run_old_sarama(stage: Stage) -> None:
    """sarama is refused with one warning, and works with the version that the warning names."""

    def sarama(version: str, command: str, *words: str) -> list[str]:
        return ["env", f"SARAMA_VERSION={version}", str(GO_CLIENT), "sarama", command, stage.bootstrap, "t", *words]

    def produce(version: str) -> int:
        line = to_line(Record(1, b"key", version.encode(), ())) + "\n"
        command = sarama(version, "produce", "none", "0")
        return subprocess.run(
            command, input=line.encode(), capture_output=True, timeout=TIMEOUT, check=False
        ).returncode

    def advised() -> list[str]:
        logs = "".join(path.read_text() for path in stage.directory.glob("*.log"))
        return re.findall(r'client is too old.* version to (\S+) .*client_id="sarama"', logs)

    def join(version: str) -> subprocess.Popen[bytes]:
        with output.open("wb") as log:
            member = subprocess.Popen(sarama(version, "member", "g", "eager"), stdin=subprocess.PIPE, stdout=log)
        stage.cleanup.callback(member.kill)
        return member

    output = stage.directory / "member.out"
    stage.topic("create", "t", {"compression.type": "zstd", "retention.ms": "-1"}, "--partitions=1")
    stage.leaders("t")
    old = join(TOO_OLD)
    stage.wait(advised, "the broker warns about the consumer")
    old.communicate(timeout=TIMEOUT)
    remedy = advised()[0]
    check_equal("exit codes of the producers", [produce(TOO_OLD), produce(remedy)], [1, 0])
    join(remedy)
    stage.wait(lambda: f"record 0 0 {remedy}" in output.read_text(), "the consumer has the record")
    check_equal("warnings", advised(), [remedy])


def run_newest(stage: Stage) -> None:
    """Each broker knows its own id, the id of a topic that another has just created, and whether it is draining."""
    cluster, protocol = stage.brokers, Protocol(kafka.class_path())
    if not isinstance(cluster, Cluster):
        raise CheckFailed("needs sq's brokers")
    draining = cluster.add() if stage.nodes > 1 else None
    brokers = {node: Broker(protocol, port, 0, is_kafka=False) for node, port in cluster.ports.items()}
    target = {"ClusterId": brokers[1].call("DescribeCluster", 0, {})["ClusterId"], "NodeId": 1}
    body = target | {"ClientSoftwareName": "a", "ClientSoftwareVersion": "1"}
    codes = [broker.call("ApiVersions", 5, body)["ErrorCode"] for broker in brokers.values()]
    check_equal("errors of a client that expects broker 1", codes, [0] + [REBOOTSTRAP_REQUIRED] * (len(brokers) - 1))

    def coordinators() -> list[Broker]:
        brokers[1].call("FindCoordinator", 1, {"Key": "g"})
        return [each for each in brokers.values() if not each.call("OffsetFetch", 2, {"GroupId": "g"})["ErrorCode"]]

    stage.wait(coordinators, "the group has a coordinator")
    (coordinator,) = coordinators()
    for node, broker in brokers.items():
        new = {"Name": f"t{node}", "NumPartitions": 1, "ReplicationFactor": -1}
        topic = {"TopicId": broker.call("CreateTopics", 7, {"Topics": [new]})["Topics"][0]["TopicId"]}
        commit = {"GroupId": "g", "Topics": [topic | {"Partitions": [{"CommittedOffset": 1}]}]}
        for each in (coordinator, broker):
            code = each.call("OffsetCommit", 10, commit)["Topics"][0]["Partitions"][0]["ErrorCode"]
            check_equal("error of a commit by id", [code], [0 if each is coordinator else NOT_COORDINATOR])

    if draining:
        cluster.run("cluster", "drain", draining)
    cordoned = [each.call("DescribeLogDirs", 5, {})["Results"][0]["IsCordoned"] for each in brokers.values()]
    check_equal("cordoned directories", cordoned, [node == draining for node in brokers])
