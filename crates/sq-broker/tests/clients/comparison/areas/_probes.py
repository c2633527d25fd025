"""A request of each API, to show what a user may do.

Topics, groups and transactional ids named `~a` and `~b` exist. Most changes only validate, or fail after authorization,
so that the requests can be sent in any order.
"""

from collections.abc import Iterator
from dataclasses import replace

from ..batches import TRANSACTIONAL, batch, numbered
from ..codec import Message
from ..steps import Step, saved, topic_id
from ._records import LATEST, at, delete_records, end_of_epoch, epoch, fetch, list_offsets, produce, ready_topic, since
from ._topic_ids import by_id

EXISTING = ["~a", "~b"]
NAMES = [*EXISTING, "~a-missing", "~b-missing"]
TOPIC, GROUP_CONFIG, BROKER = 2, 32, 4
WRONG_PRODUCER = {"ProducerId": 1 << 50, "ProducerEpoch": 0}
# A case, an API, its versions and a body.
Probe = tuple[str, str, tuple[int, ...], Message]


def topics(items: str, value: object, name: str = "Name") -> list[Message]:
    return [{name: topic, items: value} for topic in NAMES]


def set_up() -> Iterator[Step]:
    offsets = [{"Name": name, "Partitions": [{"CommittedOffset": 1}]} for name in EXISTING]
    for name in EXISTING:
        yield from ready_topic(name)
    for name in EXISTING:
        yield Step("set-up", "OffsetCommit", 2, {"GroupId": name, "Topics": offsets})
        yield Step("set-up", "InitProducerId", 0, {"TransactionalId": name, "TransactionTimeoutMs": 600_000}, save="id")
    producer = {"V3AndBelowTransactionalId": "~b", "V3AndBelowProducerId": saved("id", "ProducerId", default=0)}
    partitions = [{"Name": name, "Partitions": [0]} for name in EXISTING]
    yield Step("set-up", "AddPartitionsToTxn", 0, producer | {"V3AndBelowTopics": partitions})


def effects() -> Iterator[Step]:
    """What the super user finds afterwards."""
    yield list_offsets("effects", 1, *(since(LATEST, 0, name) for name in NAMES))
    yield from (Step("effects", "OffsetFetch", 2, {"GroupId": name, "Topics": None}) for name in EXISTING)


def _records() -> Iterator[Step]:
    data = batch(numbered(1))
    for version in (3, 12):
        yield produce("by topic", version, *((name, 0, data) for name in NAMES))
    yield produce("acks 0", 12, ("~a", 0, data), Acks=0)
    transactional = batch(numbered(1), "none", TRANSACTIONAL, BaseSequence=0, **WRONG_PRODUCER)
    yield produce("in a transaction", 11, ("~a-missing", 0, transactional), TransactionalId="~a")
    yield produce("plain batch with a transactional id", 11, ("~a-missing", 0, data), TransactionalId="~b")
    yield from (fetch("by topic", version, *(at(0, 0, name) for name in NAMES)) for version in (4, 18))
    yield from (list_offsets("by topic", version, *(since(LATEST, 0, name) for name in NAMES)) for version in (1, 11))
    yield from (delete_records("by topic", version, *((name, 0, 0) for name in NAMES)) for version in (0, 2))
    # Each topic has its own first epoch, because sq raises it whenever any topic is deleted.
    for version in (2, 4):
        yield end_of_epoch("by topic", version, *((name, 0, {"LeaderEpoch": epoch(0, name)}) for name in NAMES))


def _topics() -> Iterator[Probe]:
    named = [{"Name": name} for name in NAMES]
    operations = {"IncludeClusterAuthorizedOperations": True, "IncludeTopicAuthorizedOperations": True}
    metadata = operations | {"AllowAutoTopicCreation": False}
    yield "by name", "Metadata", (4, 10, 13), metadata | {"Topics": named}
    yield "by id", "Metadata", (13,), metadata | {"Topics": [{"TopicId": topic_id(n), "Name": None} for n in NAMES]}
    yield "all", "Metadata", (1, 13), metadata | {"Topics": None}
    yield "auto-creation", "Metadata", (0, 13), {"Topics": [{"Name": "~a not valid"}]}
    yield "by name", "DescribeTopicPartitions", (0,), {"Topics": named}
    yield "all", "DescribeTopicPartitions", (0,), {}
    new = [topic | {"NumPartitions": 1, "ReplicationFactor": 1} for topic in named]
    yield "by topic", "CreateTopics", (2, 4), {"Topics": new, "validateOnly": True}
    yield "existing", "CreateTopics", (7,), {"Topics": new[:2]}
    more = [topic | {"Count": 2, "Assignments": None} for topic in named]
    yield "by topic", "CreatePartitions", (0, 3), {"Topics": more, "ValidateOnly": True, "TimeoutMs": 30_000}
    yield "missing", "DeleteTopics", (1, 6), {"TopicNames": NAMES[2:], "Topics": named[2:], "TimeoutMs": 30_000}
    resources = [{"ResourceType": TOPIC, "ResourceName": name} for name in NAMES]
    unknown_key = {"ConfigurationKeys": ["no.such.key"]}
    others = [{"ResourceType": GROUP_CONFIG, "ResourceName": "~a"}, {"ResourceType": BROKER, "ResourceName": ""}]
    yield "by resource", "DescribeConfigs", (1, 4), {"Resources": [each | unknown_key for each in resources + others]}
    for api, versions in (("AlterConfigs", (0, 2)), ("IncrementalAlterConfigs", (0, 1))):
        yield "by topic", api, versions, {"Resources": resources, "ValidateOnly": True}
        yield "group and broker", api, versions[1:], {"Resources": others, "ValidateOnly": True}


def _groups() -> Iterator[Probe]:
    for key_type in (0, 1):
        yield (
            f"key type {key_type}",
            "FindCoordinator",
            (1, 6),
            {"Key": "~a", "KeyType": key_type, "CoordinatorKeys": NAMES},
        )
    member = {"GroupId": "~a", "MemberId": "unknown"}
    yield "no session timeout", "JoinGroup", (0, 9), {"GroupId": "~a", "ProtocolType": "consumer"}
    yield "unknown member", "SyncGroup", (0, 5), member | {"ProtocolType": "consumer", "ProtocolName": "range"}
    yield "unknown member", "Heartbeat", (0, 4), member
    yield "unknown member", "LeaveGroup", (0, 5), member | {"Members": [{"MemberId": "unknown"}]}
    subscriber = member | {"GroupId": "~a-missing", "MemberEpoch": 1, "SubscribedTopicNames": ["~a"]}
    yield "unknown member", "ConsumerGroupHeartbeat", (0, 1), subscriber
    yield "all", "ListGroups", (0, 5), {}
    yield "by group", "DescribeGroups", (0, 6), {"Groups": NAMES, "IncludeAuthorizedOperations": True}
    yield "by group", "ConsumerGroupDescribe", (0, 1), {"GroupIds": NAMES, "IncludeAuthorizedOperations": True}
    yield "missing", "DeleteGroups", (0, 3), {"GroupsNames": NAMES[2:]}
    yield (
        "by topic",
        "OffsetCommit",
        (2, 9),
        {"GroupId": "~a", "Topics": topics("Partitions", [{"CommittedOffset": 2}])},
    )
    for case, asked in (("by topic", topics("PartitionIndexes", [0])), ("all", None)):
        groups = [{"GroupId": name, "Topics": asked} for name in EXISTING]
        yield case, "OffsetFetch", (1, 7, 9) if asked else (2, 9), groups[0] | {"Groups": groups}
    yield "by topic", "OffsetDelete", (0,), {"GroupId": "~a", "Topics": topics("Partitions", [{}])}


def _transactions() -> Iterator[Probe]:
    yield "idempotent", "InitProducerId", (0, 5), {"TransactionalId": None}
    yield "no timeout", "InitProducerId", (0, 5), {"TransactionalId": "~a"}
    producer = {"TransactionalId": "~a", **WRONG_PRODUCER}
    partitions = {
        f"V3AndBelow{key}": value for key, value in (producer | {"Topics": topics("Partitions", [0])}).items()
    }
    yield "by topic", "AddPartitionsToTxn", (0, 3), partitions
    yield "wrong producer", "AddOffsetsToTxn", (0, 4), producer | {"GroupId": "~a"}
    yield "by topic", "TxnOffsetCommit", (0, 5), producer | {"GroupId": "~a", "Topics": topics("Partitions", [{}])}
    yield "wrong producer", "EndTxn", (0, 5), producer
    marker = WRONG_PRODUCER | {"Topics": topics("PartitionIndexes", [0])[2:]}
    yield "missing", "WriteTxnMarkers", (1, 2), {"Markers": [marker]}
    yield "by topic", "DescribeProducers", (0,), {"Topics": topics("PartitionIndexes", [0])}
    yield "by id", "DescribeTransactions", (0,), {"TransactionalIds": NAMES}
    yield "all", "ListTransactions", (0, 2), {}


def _cluster() -> Iterator[Probe]:
    yield "cluster", "DescribeCluster", (0, 2), {"IncludeClusterAuthorizedOperations": True}
    yield "cluster", "DescribeLogDirs", (1, 3, 5), {"Topics": []}
    yield "cluster", "DescribeQuorum", (0, 2), {"Topics": [{"TopicName": "~a", "Partitions": [{}]}]}
    yield "cluster", "DescribeClientQuotas", (0, 1), {"Components": [{"EntityType": "user", "Match": "~a"}]}
    yield "cluster", "ListPartitionReassignments", (0,), {}
    cancelled = {"Name": "~a", "Partitions": [{"PartitionIndex": 0, "Replicas": None}]}
    yield "cluster", "AlterPartitionReassignments", (0, 1), {"Topics": [cancelled]}
    yield "cluster", "ElectLeaders", (0, 2), {"TopicPartitions": [{"Topic": "~a", "Partitions": [0]}]}
    nothing = {"ResourceTypeFilter": TOPIC, "ResourceNameFilter": "~none", "Operation": 1, "PermissionType": 1}
    yield "cluster", "DescribeAcls", (1, 3), nothing
    yield "cluster", "DeleteAcls", (1, 3), {"Filters": [nothing]}
    acl = {"ResourceType": TOPIC, "ResourceName": "~c", "Principal": "User:~c", "Host": "*"}
    yield "cluster", "CreateAcls", (1, 3), {"Creations": [acl | {"Operation": 3, "PermissionType": 3}]}
    yield "cluster", "DescribeUserScramCredentials", (0,), {"Users": [{"Name": "~user"}]}
    yield "cluster", "AlterUserScramCredentials", (0,), {"Deletions": [{"Name": "~none", "Mechanism": 1}]}


def probes(connection: str) -> list[Step]:
    rows = (*_topics(), *_groups(), *_transactions(), *_cluster())
    steps = [
        *_records(),
        *(Step(case, api, version, body) for case, api, versions, body in rows for version in versions),
    ]
    steps += [newer for step in steps if (newer := by_id(step)) is not step]
    return [replace(step, case=f"access: {step.case}", connection=connection) for step in steps]
