"""Moves records, groups, settings and ACLs from a real Kafka to sq, over SASL_SSL and with authorization on both sides.

1. On Kafka, `shop` writes and reads in a consumer group, and `worker` finishes a part of a queue in a share group.
2. sq mirrors it as `mirror`, which has only the permissions that the manual names. The applications go on meanwhile.
3. The ACLs are copied, and the mirror is promoted. Kafka stops.
4. On sq, each user must find its records, its unfinished work and its settings, and no more permissions than before.

Only the test's own commands use the plaintext listener, as a super user.
"""

import contextlib
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from confluent_kafka import AcknowledgeType, Consumer, Producer, ShareConsumer

from comparison.codec import Message, Protocol
from comparison.run import Connection, error_codes, scram_credential
from suite import kafka
from suite.checks import TIMEOUT, CheckFailed
from suite.cluster import Cluster
from suite.secured import CERTIFICATE_RECIPE

from . import mirror
from .feed import PARTITIONS, Feed
from .moving import ROUND, TOPICS, Applications, Settings
from .reading import Reader
from .share_groups import abort_some, wait_finished
from .stage import Stage, check_equal

LISTENERS = ("PLAINTEXT", "SASL_SSL")
CONFIG = """
tls = { cert_file = "broker.pem", key_file = "broker.key" }
security = { authorization = true, super_users = ["User:ANONYMOUS"] }
"""
KAFKA_SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "share.coordinator.state.topic.num.partitions": 2,
}
USERS = ("mirror", "shop", "worker")
ACLS = (
    "--allow-principal=User:mirror --operation=describe,read,describe-configs --topic=*",
    "--allow-principal=User:mirror --operation=describe,describe-configs --group=*",
    "--allow-principal=User:mirror --operation=describe,describe-configs --cluster",
    "--allow-principal=User:shop --producer --consumer --topic=* --group=billing --group=unused",
    "--allow-principal=User:shop --operation=write --transactional-id=payments",
    "--deny-principal=User:shop --operation=write --topic=dlq. --prefixed",
    "--allow-principal=User:worker --consumer --topic=input --group=workers",
)
DEAD_LETTERS = "dlq.input"
GROUP_SETTINGS = {
    "billing": {"consumer.session.timeout.ms": "50000"},
    "workers": {
        "share.auto.offset.reset": "earliest",
        "share.isolation.level": "read_committed",
        "share.delivery.count.limit": "7",
        "share.record.lock.duration.ms": "60000",
        "errors.deadletterqueue.topic.name": DEAD_LETTERS,
        "errors.deadletterqueue.copy.record.enable": "true",
    },
    # Settings may exist before their group does.
    "planned": {"share.auto.offset.reset": "by_duration:PT1H"},
}
COMPARED = (*TOPICS, "gaps", "input", DEAD_LETTERS)
# The jobs of one round, and the two that the workers reject: one on each side.
JOBS = 60
REJECTED_ON_KAFKA, REJECTED_ON_SQ = 5, 4 * JOBS + 5
GROUP_RESOURCE, GROUP_SOURCE = 32, 8


def broker_config(directory: Path, nodes: int) -> str:
    """Also creates the certificates and the cluster's secret."""
    script = f"{CERTIFICATE_RECIPE}openssl rand -hex 32 > cluster.secret"
    subprocess.run(["bash", "-ec", script], cwd=directory, capture_output=True, check=True)
    return (
        mirror.broker_config(directory, nodes)
        + CONFIG
        + ('cluster.secret_file = "cluster.secret"' if nodes > 1 else "")
    )


class Side:
    """Kafka or sq, with the same users."""

    def __init__(self, stage: Stage, certificates: Path) -> None:
        self.stage, self._certificates = stage, certificates
        self._protocol = Protocol(kafka.class_path())
        brokers = stage.brokers
        if isinstance(brokers, Cluster):
            self._address = brokers.address(1, "SASL_SSL")
        else:
            self._address = f"127.0.0.1:{brokers.sasl_port}"
        for user in USERS:
            upsertion = scram_credential(user, self.login(user)["sasl.password"])
            response = self._call(stage.port, "AlterUserScramCredentials", 0, {"Upsertions": [upsertion]})
            check_equal(f"the errors of adding {user}", [*error_codes(response)], [0])

    def login(self, user: str) -> dict[str, str]:
        return {
            "bootstrap.servers": self._address,
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self._certificates / "ca.pem"),
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": user,
            "sasl.password": f"{user}-secret",
        }

    def settings(self, user: str) -> Settings:
        return self.stage.client_settings | self.login(user)

    def _call(self, port: int, api: str, version: int, body: Message) -> Message:
        with contextlib.closing(Connection(self._protocol, port)) as connection:
            return connection.call(api, version, body)

    def group_settings(self, group: str) -> dict[str, str]:
        asked = {"ResourceType": GROUP_RESOURCE, "ResourceName": group, "ConfigurationKeys": None}
        (result,) = self._call(self.stage.port, "DescribeConfigs", 4, {"Resources": [asked]})["Results"]
        return {each["Name"]: each["Value"] for each in result["Configs"] if each["ConfigSource"] == GROUP_SOURCE}

    def start_offsets(self) -> dict[int, int]:
        """Those of `workers` in `input`."""
        port = self._call(self.stage.port, "FindCoordinator", 1, {"Key": "workers"})["Port"]
        request = {"Groups": [{"GroupId": "workers", "Topics": None}]}
        (group,) = self._call(port, "DescribeShareGroupOffsets", 1, request)["Groups"]
        return {each["PartitionIndex"]: each["StartOffset"] for t in group["Topics"] for each in t["Partitions"]}

    def acls(self) -> list[str]:
        return sorted(self.stage.command("acl", "list").splitlines())

    def records(self, topic: str) -> list[Any]:
        reader = Reader(self.stage, topic, self.login("shop"))
        reader.finish()
        return [*reader.records.items()]


class Worker:
    """A member of `workers`. It notes the number of each job that it gets, and of each that it has finished."""

    def __init__(self, stage: Stage, consumer: ShareConsumer) -> None:
        self._stage, self._consumer = stage, consumer
        self.delivered: list[int] = []
        self.finished: set[int] = set()

    def poll(self, should_finish: Callable[[int], bool] = lambda _: True) -> bool:
        """Returns whether it got a job."""
        messages = self._consumer.poll(0.2)
        for message in messages:
            if message.error():
                raise CheckFailed(f"the share consumer: {message.error()}")
            number = int(message.value() or b"")
            self.delivered.append(number)
            kind = AcknowledgeType.REJECT if number in (REJECTED_ON_KAFKA, REJECTED_ON_SQ) else AcknowledgeType.ACCEPT
            self._consumer.acknowledge(message, kind if should_finish(number) else AcknowledgeType.RELEASE)
            self.finished.update([number] * should_finish(number))
        check_equal("refused acknowledgements", [*filter(None, self._consumer.commit_sync(TIMEOUT).values())], [])
        return bool(messages)

    def finish(self, numbers: set[int]) -> None:
        def has_finished() -> bool:
            self.poll()
            return numbers <= self.finished

        self._stage.wait(has_finished, f"the worker has finished {len(numbers)} jobs")


@contextlib.contextmanager
def join(side: Side) -> Iterator[Worker]:
    settings = side.settings("worker") | {"group.id": "workers", "share.acknowledgement.mode": "explicit"}
    with contextlib.closing(ShareConsumer(settings)) as consumer:
        consumer.subscribe(["input"])
        yield Worker(side.stage, consumer)


def prepare_source(stage: Stage) -> Side:
    source = mirror.start_source(stage, settings=KAFKA_SETTINGS, certificates=stage.directory)
    side = Side(source, stage.directory)
    for acl in ACLS:
        source.command("acl", "add", *acl.split())
    for group, settings in GROUP_SETTINGS.items():
        source.command("config", "set", *(f"{key}={value}" for key, value in settings.items()), f"--group={group}")
    source.topic("create", DEAD_LETTERS, {"errors.deadletterqueue.group.enable": "true"}, "--partitions=1")
    for topic, settings in TOPICS.items():
        source.topic("create", topic, settings, "--partitions=2")
    # This takes long enough for every node to learn the users and the ACLs.
    mirror.write_gaps(source)
    return side


def leave_backlog(source: Side, feed: Feed) -> set[int]:
    """Returns the finished jobs: three rounds, and some of the fourth. The fifth has aborted records before it."""
    with join(source) as worker:
        # Kafka stores a start offset only with a later acknowledgement.
        for _ in range(3):
            feed.fill(feed.count + JOBS)
            worker.finish(set(range(feed.count)))
        feed.fill(feed.count + JOBS)
        source.stage.wait(lambda: worker.poll(lambda number: number % 2 == 0), "the worker has got more jobs")
    feed.flush()
    abort_some(source.stage)
    feed.fill(feed.count + JOBS)
    feed.flush()
    source.stage.wait(lambda: source.stage.end_offsets(DEAD_LETTERS)[0], "Kafka has written the dead letter")
    return worker.finished


def check_queue(target: Side, jobs: list[Any], starts: dict[int, int], finished: set[int]) -> None:
    """`jobs` are the committed records of `input`, `starts` Kafka's start offsets, and `finished` its finished jobs."""
    check_equal(
        "partitions with a start above 0", sorted(each for each in starts if starts[each] > 0), range(PARTITIONS)
    )
    check_equal("the start offsets", [target.start_offsets()], [starts])
    due = {int(value) for partition, records in jobs for offset, _, value in records if offset >= starts[partition]}
    check_equal("the jobs that are finished or due", sorted(finished | due), range(5 * JOBS))
    with join(target) as worker:
        worker.finish(due)
    wait_finished(target.stage, "workers", PARTITIONS)
    check_equal("the jobs that sq delivers", sorted(worker.delivered), sorted(due))
    ((_, letters),) = target.records(DEAD_LETTERS)
    check_equal("the dead letters", [int(value) for _, _, value in letters], [REJECTED_ON_KAFKA, REJECTED_ON_SQ])


def check_refusals(side: Side) -> None:
    errors: list[str] = []
    for user, topic in (("worker", "input"), ("mirror", "orders"), ("shop", DEAD_LETTERS)):
        producer = Producer(side.settings(user))
        producer.produce(topic, b"0", on_delivery=lambda error, _: errors.append(error.name() if error else "none"))
        producer.flush(TIMEOUT)
    with contextlib.closing(Consumer(side.settings("worker") | {"group.id": "billing"})) as consumer:
        consumer.subscribe(["input"])
        error = message.error() if (message := consumer.poll(TIMEOUT)) is not None else None
        errors.append(error.name() if error else "none")
    check_equal("the refusals", errors, [*["TOPIC_AUTHORIZATION_FAILED"] * 3, "GROUP_AUTHORIZATION_FAILED"])


def run(stage: Stage) -> None:
    source, target = prepare_source(stage), Side(stage, stage.directory)
    old, feed = Applications(source.stage, source.settings("shop")), Feed(source.stage, lambda number: b"%d" % number)
    for _ in range(2):
        old.write()
    old.consume("billing", "earliest", stop=ROUND)
    properties = stage.directory / "kafka.properties"
    properties.write_text("".join(f"{key}={value}\n" for key, value in source.login("mirror").items()))
    stage.command("mirror", "create", "old", f"--source-config={properties}")

    old.write()
    old.consume("billing", stop=ROUND)
    finished = leave_backlog(source, feed)
    stage.command("mirror", "copy-acls", "old", "--yes")
    stage.command("mirror", "promote", "old", "--yes", "--verify", f"--max-wait={TIMEOUT:.0f}s")

    check_equal("the ACLs", target.acls(), source.acls())
    mirror.check_copies(source.stage, stage, COMPARED)
    for topic in COMPARED:
        check_equal(f"what shop reads from {topic}", target.records(topic), source.records(topic))
    jobs, starts = source.records("input"), source.start_offsets()
    source.stage.cleanup.close()

    for group, settings in GROUP_SETTINGS.items():
        check_equal(f"the settings of {group}", [target.group_settings(group)], [settings])
    new = Applications(stage, target.settings("shop"), old.count)
    new.write()
    for each, numbers in new.consume("billing").items():
        check_equal(f"what the group reads from {each}", numbers, range(2 * ROUND, new.count))
    check_queue(target, jobs, starts, finished)
    check_refusals(target)
