"""What the versions of Kafka 4.1 to 4.4 add: topic ids, further errors, and checks of the broker's identity."""

import itertools
import random
from collections.abc import Iterator
from dataclasses import replace
from uuid import UUID

from ..batches import batch, numbered
from ..codec import Message
from ..steps import Sequence, Step, saved
from . import security, transactions
from ._groups import Classic, Consumer, Partitions, commit, delete_groups, fetch_offsets, shifted, topics
from ._records import at, fetch, produce, ready_topic
from ._topic_ids import by_id
from .group_offsets import delete_topic
from .transactions import Producer

Steps = Iterator[Step]
RECORD = batch(numbered(1))
EVERY_KIND = {"~a": [0, 1, 2, -1], "~unknown": [0], "~missing": [0, 1]}


def topic_ids() -> Steps:
    yield from (*ready_topic("~a", 2), *ready_topic("~b"))
    yield produce("each kind of partition", 12, *((name, n, RECORD) for name, all in EVERY_KIND.items() for n in all))
    yield from (produce(f"acks 0 to {name}", 12, (name, 0, RECORD), Acks=0) for name in ("~b", "~unknown"))
    yield from (fetch("high watermark", 18, at(0, HighWatermark=known)) for known in (-1, 0, 1))
    yield from (fetch_offsets("no group", 9, EVERY_KIND), commit("unknown ids only", 9, {"~unknown": [0]}))
    yield commit("no group", 9, EVERY_KIND, GenerationIdOrMemberEpoch=1)
    yield from (commit("each kind of partition", 9, EVERY_KIND, CommittedMetadata="m"), commit("name", 8, {"~b": [0]}))
    selections: list[Partitions | None] = [EVERY_KIND, {"~a": []}, {}, None]
    for version, wanted in itertools.product((8, 9), selections):
        yield fetch_offsets("committed", version, wanted)
    member = Consumer("member")
    yield from (member.join("new group, first member", GroupId="~h"), member.commit("member", GroupId="~h"))
    for ahead in (0, 1):
        yield member.fetch_offsets("member", wanted=EVERY_KIND, GroupId="~h", MemberEpoch=shifted(member.epoch, ahead))


def recreated_topic() -> Steps:
    p = Producer("version 2")
    create, describe = topics(a=1)
    yield from (
        create,
        replace(describe, save="old"),
        commit("set-up"),
        delete_topic("~a"),
        *ready_topic("~a"),
        p.init(),
    )
    for case, value in (("old id", saved("old", "Topics", 0, "TopicId", default=UUID(int=1))), ("no id", UUID(int=0))):
        topic: Message = {"TopicId": value}
        yield produce(case, 13, TopicData=[topic | {"PartitionData": [{"Records": RECORD}]}])
        yield from (each(case, Topics=[topic | {"Partitions": [{}]}]) for each in (commit, p.commit_offsets))
        yield fetch_offsets(case, 10, Topics=[topic | {"PartitionIndexes": [0]}])
    yield from (fetch("new id", 18, at(0)), fetch_offsets("new id", 9, {"~a": [0]}))


def transaction() -> Steps:
    p = Producer("version 2")
    yield from (*topics(a=2), p.init(), commit("set-up", 9, {"~a": [0, 1]}, 1))
    for commits in (False, True):
        yield from (p.produce("by id"), p.commit_offsets("by id", offsets=EVERY_KIND, CommittedLeaderEpoch=3))
        yield from (fetch_offsets("pending", 9, wanted, True) for wanted in (EVERY_KIND, None))
        yield p.commit_offsets("later epoch", offsets=EVERY_KIND, ProducerEpoch=shifted(p.epoch, 1))
        yield from (*p.end("by id", commits), fetch_offsets("ended", stable=True), transactions.fetch("ended"))


def id_patterns() -> Steps:
    yield from (Producer("version 2", name, f"~{name}").init() for name in ("a", "a.1", "ab", "B", "aé", "a\nb"))
    valid = (None, "", "~a", "a", "~a.*", "(?s)~a.*", "~a.", r"\Q~a.\E\d", r"\Q~a\E.", "(?i)~b", "~a|~B", "~a[à-ü]")
    for pattern in (*valid, "(", "a)(b", "a**", "(?=a)"):
        yield Step(f"pattern {pattern}", "ListTransactions", 2, {"TransactionalIdPattern": pattern})
    yield Step(
        "pattern and state", "ListTransactions", 2, {"TransactionalIdPattern": ".*", "StateFilters": ["Ongoing"]}
    )


def identity() -> Steps:
    def versions(case: str, connection: str, **target: object) -> Step:
        body = {"ClientSoftwareName": "a", "ClientSoftwareVersion": "1", **target}
        return Step(case, "ApiVersions", 5, body, connection=connection, view=lambda got: {"Error": got["ErrorCode"]})

    yield Step("set-up", "DescribeCluster", 0, save="cluster")
    clusters = {"no": None, "own": saved("cluster", "ClusterId", default=""), "other": "other", "empty": ""}
    for (name, cluster), node in itertools.product(clusters.items(), (-2, -1, 1, 2)):
        yield versions(f"{name} cluster, node {node}", "main", ClusterId=cluster, NodeId=node)
    yield security.alter("set-up", security.credential())
    yield from (versions("before the login", "sasl", ClusterId="other", NodeId=1), *security.scram("set-up", "sasl"))
    yield versions("after the login", "sasl", ClusterId="other", NodeId=1)


def group_deletion() -> Steps:
    yield from (*topics(a=2), *Classic("member").alone(), commit("set-up", GroupId="~h"))
    yield delete_groups("each kind of group", 3, "~g", "~h", "~unknown")


def markers() -> Steps:
    yield from topics(a=2)
    for version, ahead in itertools.product((0, 1, 2), (0, 1)):
        p = Producer("version 1", f"{version} {ahead}", f"~{version} {ahead}")
        case = f"transaction version {version}, epoch +{ahead}"
        marker = p.marker(case, TransactionVersion=version, ProducerEpoch=shifted(p.epoch, ahead))
        yield from (p.init(), *p.write("set-up"), replace(marker, version=2), transactions.list_offsets(case))


def sequences(_rng: random.Random, _rounds: int) -> Iterator[Sequence]:
    for each in (topic_ids, recreated_topic, transaction, id_patterns, identity, group_deletion, markers):
        # The area on transactions says why those run alone.
        yield Sequence(each.__name__, [*map(by_id, each())], alone=each in (transaction, markers))
    yield Sequence("members in a transaction", [*map(by_id, transactions.members("version 2"))], alone=True)
