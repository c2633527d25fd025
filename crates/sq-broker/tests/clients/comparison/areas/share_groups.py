"""Share groups (KIP-932). The group is `~g`, and each member has a connection of its own."""

import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from ..batches import batch, numbered
from ..codec import Message
from ..run import Run
from ..steps import Sequence, Step, topic_id
from . import security
from ._groups import GROUP, Classic, Consumer, commit, delete_groups, delete_offsets, describe, list_groups, remembered
from ._records import delete_records, produce, ready_topic

Steps = Iterator[Step]
GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
# First offset, last offset and types.
Batch = tuple[int, int, list[int]]
NO_FETCH = {"MaxWaitMs": 0, "MinBytes": 0, "MaxBytes": 0, "MaxRecords": 0}


def acknowledgements(batches: tuple[Batch, ...], topic: str = "~a", partition: int = 0) -> list[Message]:
    listed = [{"FirstOffset": first, "LastOffset": last, "AcknowledgeTypes": types} for first, last, types in batches]
    return [
        {"TopicId": topic_id(topic), "Partitions": [{"PartitionIndex": partition, "AcknowledgementBatches": listed}]}
    ]


@dataclass(frozen=True)
class Member:
    name: str
    version: int = 2

    def heartbeat(self, case: str, **fields: Any) -> Step:
        body = {"GroupId": GROUP, "MemberId": self.name, "MemberEpoch": remembered(self.name, "MemberEpoch", 0)}
        return Step(case, "ShareGroupHeartbeat", 1, body | fields, save=self.name)

    def join(self, case: str, **fields: Any) -> Step:
        return self.heartbeat(case, **{"MemberEpoch": 0, "SubscribedTopicNames": ["~a"]} | fields)

    def next_epoch(self, run: Run) -> int:
        session = run.saved.setdefault(f"session of {self.name}", {"epoch": -1})
        session["epoch"] += 1
        return int(session["epoch"])

    def _step(self, case: str, api: str, body: Message) -> Step:
        ids = {"GroupId": GROUP, "MemberId": self.name, "ShareSessionEpoch": self.next_epoch}
        return Step(case, api, self.version, ids | body, connection=self.name)

    def fetch(self, case: str, *batches: Batch, **fields: Any) -> Step:
        limits = {"MaxWaitMs": 20_000, "MinBytes": 1, "MaxRecords": 500, "BatchSize": 500}
        return self._step(case, "ShareFetch", limits | {"Topics": acknowledgements(batches)} | fields)

    def idle(self, case: str, *batches: Batch, **fields: Any) -> Step:
        return self.fetch(case, *batches, MaxWaitMs=100, **fields)

    def acknowledge(self, case: str, *batches: Batch, **fields: Any) -> Step:
        return self._step(case, "ShareAcknowledge", {"Topics": acknowledgements(batches)} | fields)


def configure(**settings: str) -> Step:
    configs = [{"Name": f"share.{key.replace('_', '.')}", "Value": value} for key, value in settings.items()]
    resource = {"ResourceType": 32, "ResourceName": GROUP, "Configs": configs}
    return Step("settings", "IncrementalAlterConfigs", 1, {"Resources": [resource]})


def alter(case: str, offset: int, topic: str = "~a", partition: int = 0, group: str = GROUP) -> Step:
    topics = [{"TopicName": topic, "Partitions": [{"PartitionIndex": partition, "StartOffset": offset}]}]
    return Step(case, "AlterShareGroupOffsets", 0, {"GroupId": group, "Topics": topics})


def delete(case: str, topic: str = "~a", group: str = GROUP) -> Step:
    return Step(case, "DeleteShareGroupOffsets", 0, {"GroupId": group, "Topics": [{"TopicName": topic}]})


def offsets(case: str, version: int = 1, topic: str | None = None, group: str = GROUP) -> Step:
    topics = topic and [{"TopicName": topic, "Partitions": [0]}]
    return Step(case, "DescribeShareGroupOffsets", version, {"Groups": [{"GroupId": group, "Topics": topics}]})


def members(case: str, *groups: str, **fields: Any) -> Step:
    return Step(case, "ShareGroupDescribe", 1, {"GroupIds": list(groups or [GROUP])} | fields)


def queue(*sizes: int) -> Steps:
    """A topic with a batch of each size, and a group at its start."""
    yield from ready_topic("~a")
    for number, size in enumerate(sizes):
        yield produce("set-up", 9, ("~a", 0, batch(numbered(size, sum(sizes[:number])))))
    yield alter("set-up", 0)


def deliveries(version: int) -> Steps:
    a, b = Member("a", version), Member("b", version)
    yield from (*queue(3, 3, 4), configure(delivery_count_limit="3"), a.join("set-up"), b.join("set-up"))
    yield from (a.fetch("whole batches", MaxRecords=4), b.fetch("the rest"), b.idle("nothing left"))
    yield a.acknowledge("mixed", (0, 2, [ACCEPT, RELEASE, REJECT]), (3, 3, [GAP]))
    yield from (offsets("in flight", version - 1), b.fetch("released", (6, 9, [ACCEPT])))
    yield from (b.fetch("last delivery", (1, 1, [RELEASE])), b.idle("over the limit", (1, 1, [RELEASE])))
    yield from (a.acknowledge("close", (4, 4, [ACCEPT]), ShareSessionEpoch=-1), b.fetch("after a close"))
    yield from (b.acknowledge("last", (5, 5, [ACCEPT])), offsets("finished", version - 1))
    yield b.idle("close", ShareSessionEpoch=-1, Topics=[])


def record_limit_and_renewal() -> Steps:
    a = Member("a")
    yield from (*queue(5), a.join("set-up"), a.fetch("record limit", MaxRecords=2, ShareAcquireMode=1))
    yield a.acknowledge("renewal", (0, 1, [RENEW]), IsRenewAck=True)
    yield a.fetch("renewal", (0, 1, [RENEW, ACCEPT]), IsRenewAck=True, **NO_FETCH)
    yield a.acknowledge("renewal without the flag", (0, 0, [RENEW]))
    yield configure(renew_acknowledge_enable="false")
    yield a.acknowledge("renewal disabled", (0, 0, [RENEW]), IsRenewAck=True)
    yield a.idle("renewal with a fetch", (0, 0, [RENEW]), IsRenewAck=True)


def bad_acknowledgements(version: int) -> Steps:
    a, b = Member("a", version), Member("b", version)
    yield from (*queue(4, 2), a.join("set-up"), b.join("set-up"), a.fetch("set-up", MaxRecords=4), b.fetch("set-up"))
    cases: dict[str, tuple[Batch, ...]] = {
        "another's": ((4, 4, [ACCEPT]),),
        "partly another's": ((3, 4, [ACCEPT]),),
        "beyond the end": ((50, 50, [ACCEPT]),),
        "reversed": ((2, 1, [ACCEPT]),),
        "overlapping": ((0, 2, [ACCEPT]), (1, 3, [ACCEPT])),
        "no types": ((0, 0, []),),
        "too few types": ((0, 2, [ACCEPT, ACCEPT]),),
        "unknown type": ((0, 0, [9]),),
        "valid": ((0, 0, [ACCEPT]), (2, 2, [ACCEPT])),
        "twice": ((2, 2, [ACCEPT]),),
        "below the start": ((0, 0, [ACCEPT]),),
    }
    yield from (a.acknowledge(case, *batches) for case, batches in cases.items())
    yield a.acknowledge("unknown topic", Topics=acknowledgements(cases["valid"], "~missing"))
    yield a.acknowledge("unknown partition", Topics=acknowledgements(cases["valid"], partition=7))
    yield from (a.idle("another's", *cases["another's"]), offsets("after the errors"))


def sessions(version: int) -> Steps:
    a, accept = Member("a", version), (0, 0, [ACCEPT])
    yield from (*queue(1), a.join("set-up"))
    for epoch in (1, -1):
        yield from (request("no session", ShareSessionEpoch=epoch) for request in (a.idle, a.acknowledge))
    yield from (request("opens and acknowledges", accept, ShareSessionEpoch=0) for request in (a.idle, a.acknowledge))
    yield a.idle("no group id", ShareSessionEpoch=0, GroupId=None)
    yield from (a.idle("no member id", ShareSessionEpoch=0, MemberId=""), a.fetch("opens"))
    yield from (request("wrong epoch", ShareSessionEpoch=9) for request in (a.idle, a.acknowledge))
    forgotten = [{"TopicId": topic_id("~a"), "Partitions": [0]}]
    yield from (a.idle("forgets", Topics=[], ForgottenTopicsData=forgotten), a.acknowledge("forgotten", accept))
    yield a.idle("unknown topic", Topics=acknowledgements((), "~missing"))
    yield Member("b", version).idle("unknown partition", Topics=acknowledgements((), partition=7))


def connections() -> Steps:
    """A session is used on a second connection, opened again on a third, and then used by another principal."""
    a = Member("a")
    yield from (*queue(4), a.join("set-up"), a.fetch("set-up"))
    yield replace(a.acknowledge("second connection", (0, 0, [ACCEPT])), connection="second")
    yield replace(a.idle("second connection", (1, 1, [ACCEPT])), connection="second")
    yield replace(a.idle("opened again", ShareSessionEpoch=0), connection="third")
    yield a.acknowledge("after opening again", (2, 2, [ACCEPT]), ShareSessionEpoch=1)
    yield security.create("set-up", 3, security.acl(), security.acl(kind=security.GROUP, name=GROUP))
    yield from (security.alter("set-up", security.credential()), *security.scram("set-up", "sasl"))
    yield replace(a.acknowledge("another principal", (3, 3, [ACCEPT]), ShareSessionEpoch=2), connection="sasl")


def membership() -> Steps:
    a, b = Member("a"), Member("b")
    bad: dict[str, Message] = {
        "empty group id": {"GroupId": ""},
        "empty member id": {"MemberId": ""},
        "empty rack id": {"RackId": ""},
        "null topics": {"SubscribedTopicNames": None},
        "no topics": {"SubscribedTopicNames": []},
        "epoch 1": {"MemberEpoch": 1},
        "epoch -1": {"MemberEpoch": -1},
        "epoch -2": {"MemberEpoch": -2},
    }
    yield from (b.join(f"no group, {case}", **fields) for case, fields in bad.items())
    yield from (*queue(1), members("empty"), a.join("first member", RackId="rack"), a.heartbeat("idle"))
    yield from (b.join(f"stable, {case}", **fields) for case, fields in bad.items())
    yield from (a.heartbeat("epoch 99", MemberEpoch=99), b.join("second member"), a.heartbeat("after a join"))
    yield from (members("stable", IncludeAuthorizedOperations=True), members("other ids", "", "~unknown"))
    yield from (
        list_groups("stable", TypesFilter=["share"]),
        delete_groups("stable"),
        alter("stable", 0),
        delete("stable"),
    )
    yield from (member.heartbeat("leaves", MemberEpoch=-1) for member in (a, b))
    yield from (members("left"), list_groups("left"), delete_groups("left"), members("deleted"))


def other_kinds() -> Steps:
    yield from (*queue(1), commit("share group"), describe("share group"), delete_offsets("share group", {"~a": [0]}))
    yield from (Classic("c").join("share group"), Consumer("d").join("share group"))
    yield from (commit("set-up", GroupId="~h"), Member("a").join("classic group", GroupId="~h"))
    yield from (members("classic group", "~h"), alter("classic group", 0, group="~h"))
    yield from (delete("classic group", group="~h"), offsets("classic group", group="~h"))


def start_offsets() -> Steps:
    a = Member("a")
    yield from (offsets("no group"), delete("no group"), *queue(2, 2, 2), *ready_topic("~b"))
    yield from (alter("unknown topic", 0, "~missing"), alter("unknown partition", 0, partition=7), alter("forward", 2))
    yield from (offsets(f"topic {topic}", 0, topic) for topic in (None, "~a", "~b", "~missing"))
    yield from (delete("unknown topic", "~missing"), delete("unread topic", "~b"))
    yield from (delete_records("set-up", 2, ("~a", 0, 4)), a.join("set-up"))
    # Kafka's first fetch only moves the start.
    yield replace(a.fetch("after a deletion"), until=lambda response: "FirstOffset" in str(response))
    yield from (a.acknowledge("close", (4, 5, [ACCEPT]), ShareSessionEpoch=-1), a.heartbeat("leaves", MemberEpoch=-1))
    yield from (offsets("finished"), delete("empty"), offsets("deleted"))


def random_work(rng: random.Random) -> Steps:
    """Two members acknowledge all that they fetch. No record has its last delivery, which sq sends alone."""
    workers, available = [Member("a"), Member("b", 1)], 0
    yield from (*queue(), *(worker.join("set-up") for worker in workers))
    for _ in range(8):
        size, worker = rng.randint(1, 6), rng.choice(workers)
        types = rng.choices([ACCEPT, REJECT, RELEASE], k=size)
        yield from (produce("random", 9, ("~a", 0, batch(numbered(size)))), worker.fetch("random"))
        yield worker.acknowledge("random", (available, available + size - 1, types))
        yield offsets("random")
        if released := [available + index for index, kind in enumerate(types) if kind == RELEASE]:
            worker = rng.choice(workers)
            yield from (worker.fetch("random"), worker.acknowledge("random", *((n, n, [ACCEPT]) for n in released)))
        available += size


def sequences(rng: random.Random, rounds: int) -> Iterator[Sequence]:
    for version in (1, 2):
        for steps in (deliveries, bad_acknowledgements, sessions):
            yield Sequence(f"{steps.__name__} v{version}", list(steps(version)))
    for others in (record_limit_and_renewal, connections, membership, other_kinds, start_offsets):
        yield Sequence(others.__name__, list(others()))
    for number in range(rounds):
        yield Sequence(f"random {number}", list(random_work(rng)))
