"""Kafka's own command-line tools operate the brokers, before and after a crash."""

import json
import re
import secrets
import subprocess
from pathlib import Path

from suite import kafka, maven
from suite.checks import TIMEOUT, CheckFailed

from .reading import Reader
from .stage import Stage, check_equal

GROUPS = "consumer.group.ConsumerGroupCommand"
PARTITIONS = range(3)
# Lines for each step of the console producer.
LINES = 100


def broker_config(directory: Path, nodes: int) -> str:
    """ACLs can be changed only with authorization on, for which a cluster needs a secret."""
    config = 'security.authorization = true\nsecurity.super_users = "User:ANONYMOUS"\n'
    if nodes == 1:
        return config
    secret = directory / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex())
    return f'{config}cluster.secret_file = "{secret}"\n'


class Tools:
    """Runs the main classes behind Kafka's scripts, and logs their output."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._java = (*maven.JAVA, "-cp", kafka.tools_class_path())
        self._log = stage.cleanup.enter_context((stage.directory / "tools.log").open("a", buffering=1))

    def start(self, tool: str, arguments: str) -> subprocess.Popen[str]:
        self._log.write(f"$ {tool} {arguments}\n")
        command = [*self._java, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", f"org.apache.kafka.tools.{tool}"]
        # Some tools take the address only after their subcommand.
        arguments = arguments if "{server}" in arguments else f"{{server}} {arguments}"
        command += arguments.replace("{server}", f"--bootstrap-server {self._stage.bootstrap}").split()
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._log, text=True)
        self._stage.cleanup.enter_context(process)
        self._stage.cleanup.callback(process.kill)
        return process

    def finish(self, process: subprocess.Popen[str]) -> str:
        output = process.communicate(timeout=TIMEOUT)[0]
        self._log.write(output)
        if process.returncode:
            raise CheckFailed(f"a tool exited with code {process.returncode}; see tools.log\n{output[-2000:]}")
        return output

    def run(self, tool: str, arguments: str) -> str:
        return self.finish(self.start(tool, arguments))

    def check(self, tool: str, arguments: str, pattern: str, expected: list[object]) -> None:
        """The matches of `pattern` must be `expected`, in any order. A tuple stands for several groups."""
        found = re.findall(pattern, self.run(tool, arguments), re.MULTILINE)
        wanted = [tuple(map(str, each)) if isinstance(each, tuple) else str(each) for each in expected]
        check_equal(f"{tool} {arguments}", sorted(found), sorted(wanted))


def create_topic(stage: Stage, tools: Tools) -> None:
    factor = min(stage.nodes, 3)
    flags = f"--partitions 3 --replication-factor {factor} --config retention.bytes=1000000"
    tools.run("TopicCommand", f"--create --topic orders {flags}")
    change = "--add-config retention.ms=86400000 --delete-config retention.bytes"
    tools.run("ConfigCommand", f"--alter --topic orders {change}")
    replicas = ",".join([r"\d+"] * factor)
    pattern = rf"Partition: (\d+)\s+Leader: \d+\s+Replicas: {replicas}\s+Isr: {replicas}\s"
    tools.check("TopicCommand", "--describe --topic orders", pattern, [*PARTITIONS])


def produce_across_a_crash(stage: Stage, tools: Tools) -> dict[int, list[tuple[int, bytes, bytes]]]:
    """Returns the stored records. The group `billing` reads some before the crash, and the rest after it."""
    flags = "--reader-property parse.key=true --message-send-max-retries 100000 --request-timeout-ms 30000"
    producer, reader = tools.start("ConsoleProducer", f"--topic orders {flags}"), Reader(stage, "orders")
    lines: list[str] = []

    def produce() -> None:
        new = [f"key-{number}\t{number}" for number in range(len(lines), len(lines) + LINES)]
        lines.extend(new)
        print(*new, sep="\n", file=producer.stdin, flush=True)
        reader.wait_count(len(lines))

    def consume(count: int) -> list[str]:
        flags = f"--group billing --from-beginning --formatter-property print.key=true --max-messages {count}"
        return tools.run("consumer.ConsoleConsumer", f"--topic orders {flags}").splitlines()

    produce()
    consumed = consume(LINES // 2)
    stage.crash(stage.leaders("orders")[0], produce)
    tools.finish(producer)
    consumed += consume(len(lines) - len(consumed))
    check_equal("the topic", sorted(b"\t".join(record).decode() for record in reader.finish()), sorted(lines))
    check_equal("the console consumers", sorted(consumed), sorted(lines))
    return reader.records


def manage_offsets(stage: Stage, tools: Tools, ends: dict[int, int]) -> None:
    tools.check("GetOffsetShell", "--topic orders", r"^orders:(\d+):(\d+)$", [*ends.items()])
    tools.check("GroupsCommand", "--list", r"^(\S+)\s+Classic\s+consumer", ["billing"])
    reset = "--reset-offsets --group billing --topic orders --shift-by -5 --execute"
    tools.check(GROUPS, reset, r"billing\s+orders\s+(\d+)\s+(\d+)", [(each, end - 5) for each, end in ends.items()])
    lags: list[object] = [(each, end - 5, end, 5) for each, end in ends.items()]
    tools.check(GROUPS, "--describe --group billing", r"^billing\s+orders" + r"\s+(\d+)" * 4, lags)
    tools.run(GROUPS, "--delete --group billing")
    tools.check(GROUPS, "--list", r"^billing$", [])

    plan = stage.directory / "delete.json"
    plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": "orders", "partition": 1, "offset": 7}]}))
    tools.check("DeleteRecordsCommand", f"--offset-json-file {plan}", r"orders-(\d+)\s+low_watermark: (\d+)", [(1, 7)])
    tools.check("GetOffsetShell", "--topic orders --time earliest", r"^orders:(\d+):(\d+)$", [(0, 0), (1, 7), (2, 0)])


def inspect_a_transaction(stage: Stage, tools: Tools, start_offset: int) -> None:
    producer = stage.producer({"transactional.id": "refund", "transaction.timeout.ms": 900_000})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    producer.produce("orders", b"refund", partition=0)
    stage.wait(lambda: producer.flush(0) == 0, "the transaction's record is written")
    tool = "TransactionsCommand"
    # The coordinator is not compared, because leaders still move after the crash.
    tools.check(tool, "list", r"^(\w+)\s+\d+\s+\d+\s+(\w+)", [("refund", "Ongoing")])
    tools.check(
        tool, "describe --transactional-id refund", r"Ongoing\s+(\d+)\s.*\s(orders-\d+)", [(900_000, "orders-0")]
    )
    # In a cluster, this broker is not the leader.
    leader = stage.leaders("orders")[0]
    broker = f"--broker-id {leader if stage.nodes == 1 else leader % stage.nodes + 1}"
    open_offsets = r"^\d+(?:\s+-?\d+){4}\s+(\d+)\s*$"
    tools.check(tool, f"describe-producers --topic orders --partition 0 {broker}", open_offsets, [start_offset])
    # The coordinator knows the transaction, so the table has only its header.
    tools.check(tool, f"find-hanging --max-transaction-timeout 0 {broker}", r"^\S+", ["Topic"])
    producer.abort_transaction(TIMEOUT)


def describe_brokers(stage: Stage, tools: Tools) -> None:
    addresses: list[object] = [*stage.bootstrap.split(",")]
    ports: list[object] = [address.split(":")[1] for address in stage.bootstrap.split(",")]
    tools.check("BrokerApiVersionsCommand", "", r"^(\S+) \(id: \d+", addresses)
    tools.check("ClusterTool", "list-endpoints {server}", r"127\.0\.0\.1\s+(\d+)", ports)
    tools.check("MetadataQuorumCommand", "describe --replication", r"\s(Leader)\s*$", ["Leader"])
    features: list[object] = [("metadata", "4.4-IV2"), ("share", 2), ("transaction", 2)]
    tools.check("FeatureCommand", "describe", r"Feature: (\S+)\.version\s.*FinalizedVersionLevel: (\S+)", features)
    tools.check("ConfigCommand", "--describe --topic orders", r"^\s+(retention\.\w+=\d+)", ["retention.ms=86400000"])
    output = tools.run("LogDirsCommand", "--describe --topic-list orders")
    brokers = json.loads(output[output.index("{") :])["brokers"]
    held = {each["partition"] for broker in brokers for each in broker["logDirs"][0]["partitions"] if each["size"]}
    check_equal("the partitions on disk", sorted(held), [f"orders-{each}" for each in PARTITIONS])
    tools.run("LeaderElectionCommand", "--election-type preferred --all-topic-partitions")


def manage_acls(tools: Tools) -> None:
    entry = r"principal=User:(\w+), host=192\.0\.2\.0/24, operation=(\w+), permissionType=ALLOW"
    client = "--allow-principal User:billing --allow-host 192.0.2.0/24"
    tools.run("AclCommand", f"--add {client} --consumer --topic orders --group billing")
    tools.check("AclCommand", "--list --topic orders", entry, [("billing", "READ"), ("billing", "DESCRIBE")])
    tools.run("AclCommand", "--remove --force --topic orders")
    # Only the ACL of the group is left.
    tools.check("AclCommand", "--list", entry, [("billing", "READ")])


def manage_settings(tools: Tools) -> None:
    tool, quota = "ConfigCommand", "--entity-type users --entity-name billing --entity-type clients --entity-default"
    for entity, setting in (
        (quota, "producer_byte_rate=1024"),
        ("--entity-type ips --entity-name 192.0.2.1", "connection_creation_rate=5"),
        ("--entity-type brokers --entity-default", "log.retention.ms=999999999"),
        ("--entity-type brokers --entity-name 1", "max.connections.per.ip=900"),
        ("--entity-type brokers --entity-default", "log.cleanup.policy=compact"),
        ("--entity-type brokers --entity-name 1", "follower.replication.throttled.rate=1000000"),
        ("--entity-type groups --entity-name billing", "consumer.session.timeout.ms=50000"),
    ):
        key, value = setting.split("=")
        pattern = rf"^(?:Quota.*are|\s+) {re.escape(key)}=(\w+)"
        tools.run(tool, f"--alter {entity} --add-config {setting}")
        tools.check(tool, f"--describe {entity}", pattern, [value])
        tools.run(tool, f"--alter {entity} --delete-config {key}")
        tools.check(tool, f"--describe {entity}", pattern, [])
    loggers = "--entity-type broker-loggers --entity-name 1"
    tools.run(tool, f"--alter {loggers} --add-config sq_roll=WARN")
    tools.check(tool, f"--describe {loggers}", r"^\s+(\w+)=WARN", ["sq_roll"])


def measure(stage: Stage, tools: Tools) -> None:
    stage.topic("create", "load", {})
    flags = "--num-records 2000 --record-size 100 --throughput -1"
    tools.check("ProducerPerformance", f"--topic load {flags}", r"^(\d+) records sent.*99th", [2000])
    check_equal("the end of the load", [*stage.end_offsets("load").values()], [2000])
    counted = r"^\d[^,]*, [^,]*, [^,]*, [^,]*, (\d+),"
    tools.check("ConsumerPerformance", "--topic load --num-records 2000 --timeout 60000", counted, [2000])
    tools.run("TopicCommand", "--delete --topic load")
    tools.check("TopicCommand", "--list --exclude-internal", r"^\S+", ["orders"])


def run(stage: Stage) -> None:
    tools = Tools(stage)
    create_topic(stage, tools)
    ends = {partition: len(records) for partition, records in produce_across_a_crash(stage, tools).items()}
    manage_offsets(stage, tools, ends)
    inspect_a_transaction(stage, tools, ends[0])
    describe_brokers(stage, tools)
    manage_acls(tools)
    manage_settings(tools)
    measure(stage, tools)
