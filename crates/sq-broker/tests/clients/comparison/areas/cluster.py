"""ApiVersions, DescribeCluster, DescribeLogDirs, DescribeQuorum, ElectLeaders, reassignments, and listing quotas."""

import itertools
import random
from collections.abc import Iterator

from ..batches import batch, numbered
from ..codec import Message
from ..steps import Sequence, Step, create_topic
from ._admin import TIMEOUT_MS

METADATA_TOPIC = "__cluster_metadata"
PREFERRED, UNCLEAN = 0, 1
EXACT, DEFAULT, ANY = 0, 1, 2
Partitions = list[tuple[str, list[int]]] | None
SELECTIONS: dict[str, Partitions] = {
    "all": None,
    "none": [],
    "some": [("~a", [1]), ("~b", [0])],
    "no partitions": [("~a", [])],
    "unknown partitions": [("~a", [0, 2, -1])],
    "unknown topics": [("~unknown", [0]), ("~a b", [0]), ("", [0])],
    "repeated partition": [("~a", [0, 0])],
    "repeated topic": [("~a", [0]), ("~a", [1])],
}
SET_UP = [create_topic("~a", 2), create_topic("~b")]


def selection(partitions: Partitions, name: str = "Topic", indexes: str = "Partitions") -> list[Message] | None:
    return None if partitions is None else [{name: topic, indexes: each} for topic, each in partitions]


def log_dirs(case: str, version: int, partitions: Partitions) -> Step:
    return Step(case, "DescribeLogDirs", version, {"Topics": selection(partitions)})


def elect(case: str, version: int, kind: int, partitions: Partitions) -> Step:
    body = {"ElectionType": kind, "TopicPartitions": selection(partitions), "TimeoutMs": TIMEOUT_MS}
    return Step(case, "ElectLeaders", version, body)


def reassignments(case: str, partitions: Partitions) -> Step:
    return Step(case, "ListPartitionReassignments", 0, {"Topics": selection(partitions, "Name", "PartitionIndexes")})


def reassign() -> Iterator[Step]:
    """Both sides have one broker, so no valid list moves a partition."""
    yield from SET_UP
    targets: dict[str, list[int] | None] = {
        "cancel": None,
        "unchanged": [1],
        "no replicas": [],
        "repeated broker": [1, 1],
        "unknown broker": [99],
        "added unknown broker": [1, 99],
        "negative broker": [-1],
    }
    for (case, asked), (target, replicas) in itertools.product(SELECTIONS.items(), targets.items()):
        topics = [
            {"Name": name, "Partitions": [{"PartitionIndex": n, "Replicas": replicas} for n in each]}
            for name, each in asked or []
        ]
        for version, allowed in ((0, True), (1, True), (1, False)):
            body = {"TimeoutMs": TIMEOUT_MS, "AllowReplicationFactorChange": allowed, "Topics": topics}
            yield Step(f"{case}: {target}", "AlterPartitionReassignments", version, body)
    yield reassignments("afterwards", SELECTIONS["some"])


def reassign_mixed() -> Iterator[Step]:
    """Each entry has a result of its own, in the request's order."""
    yield from SET_UP
    plans: dict[str, list[tuple[str, int, list[int] | None]]] = {
        "valid beside invalid": [("~a", 1, [99]), ("~b", 0, [1]), ("~unknown", 0, [1]), ("~a", 0, [1])],
        "set, then cancel": [("~a", 0, [1]), ("~a", 0, None)],
        "cancel, then set": [("~a", 0, None), ("~a", 0, [1])],
        "whole topic": [("~a", 0, [1]), ("~a", 1, [1])],
        "whole topic, higher factor": [("~a", 0, [1, 2]), ("~a", 1, [1, 2])],
        "too many replicas": [("~b", 0, list(range(1, 20)))],
    }
    for (case, plan), version in itertools.product(plans.items(), (0, 1)):
        topics = [{"Name": name, "Partitions": [{"PartitionIndex": n, "Replicas": to}]} for name, n, to in plan]
        yield Step(case, "AlterPartitionReassignments", version, {"TimeoutMs": TIMEOUT_MS, "Topics": topics})
        yield reassignments(f"after {case}", None)


def versions() -> Iterator[Step]:
    for version in range(6):
        yield Step("valid", "ApiVersions", version, {"ClientSoftwareName": "a-1.b", "ClientSoftwareVersion": "1"})
    for version, (name, release) in itertools.product((3, 4), (("", "1"), ("a b", "1"), ("a", "1."), ("a_b", "1"))):
        body = {"ClientSoftwareName": name, "ClientSoftwareVersion": release}
        yield Step("invalid software name", "ApiVersions", version, body)
    yield Step("unknown version", "ApiVersions", 99, {"ClientSoftwareName": "a", "ClientSoftwareVersion": "1"})


def brokers() -> Iterator[Step]:
    for version, flag in itertools.product(range(3), (False, True)):
        body = {"IncludeClusterAuthorizedOperations": flag, "IncludeFencedBrokers": flag}
        yield Step("brokers", "DescribeCluster", version, body)
    for version, endpoint in itertools.product((1, 2), (0, 2, 3)):
        yield Step(f"endpoint type {endpoint}", "DescribeCluster", version, {"EndpointType": endpoint})


def quorum() -> Iterator[Step]:
    cases: dict[str, list[tuple[str, list[int]]]] = {
        "valid": [(METADATA_TOPIC, [0])],
        "no topics": [],
        "no partitions": [(METADATA_TOPIC, [])],
        "unknown topic": [("~unknown", [0])],
        "unknown partition": [(METADATA_TOPIC, [1])],
        "two partitions": [(METADATA_TOPIC, [0, 1])],
    }
    for version, (case, asked) in itertools.product(range(3), cases.items()):
        topics = [{"TopicName": name, "Partitions": [{"PartitionIndex": n} for n in each]} for name, each in asked]
        yield Step(case, "DescribeQuorum", version, {"Topics": topics})


def quotas() -> Iterator[Step]:
    cases: dict[str, list[tuple[str, int, str | None]]] = {
        "all": [],
        "user and client": [("user", EXACT, "~u"), ("client-id", DEFAULT, None)],
        "address": [("ip", ANY, None)],
        "invalid: address and user": [("ip", ANY, None), ("user", ANY, None)],
        "invalid: repeated type": [("user", ANY, None), ("user", DEFAULT, None)],
        "invalid: empty type": [("", ANY, None)],
        "invalid: exact match without a name": [("user", EXACT, None)],
        "invalid: default with a name": [("user", DEFAULT, "~u")],
        "invalid: unknown match type": [("user", 3, None)],
        "invalid: unknown type": [("color", ANY, None)],
    }
    for version, (case, asked) in itertools.product((0, 1), cases.items()):
        components = [dict(zip(("EntityType", "MatchType", "Match"), each, strict=True)) for each in asked]
        yield Step(case, "DescribeClientQuotas", version, {"Components": components, "Strict": bool(version)})


def partitions() -> Iterator[Step]:
    yield from SET_UP
    for case, asked in SELECTIONS.items():
        yield from (log_dirs(case, version, asked) for version in (1, 3, 4, 5))
        yield from (elect(case, *each, asked) for each in ((0, PREFERRED), (1, UNCLEAN), (2, PREFERRED)))
        yield reassignments(case, asked)
    elsewhere = [{"Path": "/unknown", "Topics": selection(SELECTIONS["some"], "Name")}]
    yield from (Step("unknown directory", "AlterReplicaLogDirs", version, {"Dirs": elsewhere}) for version in (1, 2))
    yield elect("unknown election type", 2, 2, SELECTIONS["some"])
    data = [{"Name": "~a", "PartitionData": [{"Index": 1, "Records": batch(numbered(3))}]}]
    yield Step("set-up", "Produce", 9, {"Acks": -1, "TimeoutMs": TIMEOUT_MS, "TopicData": data})
    yield log_dirs("with records", 4, SELECTIONS["some"])


def random_step(rng: random.Random) -> Step:
    names = rng.sample(["~a", "~b", "~unknown"], rng.randint(1, 3))
    asked = [(name, rng.sample(range(-1, 3), rng.randint(1, 3))) for name in names]
    match rng.randrange(3):
        case 0:
            return log_dirs("random", rng.randint(1, 4), asked)
        case 1:
            return elect("random", rng.randint(0, 2), rng.choice([PREFERRED, UNCLEAN]), asked)
        case _:
            return reassignments("random", asked)


def sequences(rng: random.Random, rounds: int) -> Iterator[Sequence]:
    for steps in (versions, brokers, quorum, quotas, reassign, reassign_mixed):
        yield Sequence(steps.__name__, [*steps()])
    # A request for all partitions would meet those that another run is creating.
    yield Sequence("partitions", [*partitions()], alone=True)
    for number in range(rounds):
        yield Sequence(f"random {number}", [*SET_UP, *(random_step(rng) for _ in range(20))])
