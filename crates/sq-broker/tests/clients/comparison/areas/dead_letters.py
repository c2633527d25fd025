"""Dead-letter topics of share groups (KIP-1191), and the bounds of group settings."""

import random
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import replace

from suite.lines import Record

from .. import batches
from ..batches import batch, numbered
from ..codec import Message
from ..steps import PAST_MS, Sequence, Step
from . import security
from ._groups import GROUP
from ._records import at, fetch, produce, ready_topic
from .settings import BROKER, DELETE, SET, describe, resource
from .settings import GROUP as GROUP_TYPE
from .share_groups import ACCEPT, GAP, REJECT, RELEASE, Member, Steps, acknowledgements, alter, offsets, queue

NAME, COPY = "errors.deadletterqueue.topic.name", "errors.deadletterqueue.copy.record.enable"
CREATE, PREFIX = "errors.deadletterqueue.auto.create.topics.enable", "errors.deadletterqueue.topic.name.prefix"
ENABLE = "errors.deadletterqueue.group.enable"
LIMIT, LOCK = "share.delivery.count.limit", "share.record.lock.duration.ms"
LETTERS = "dlq.~d"
# The least and the greatest value that Kafka takes by default.
BOUNDS = {
    "consumer.heartbeat.interval.ms": (5000, 15_000),
    "consumer.session.timeout.ms": (45_000, 60_000),
    "share.heartbeat.interval.ms": (5000, 15_000),
    "share.session.timeout.ms": (45_000, 60_000),
    "share.partition.max.record.locks": (100, 4000),
    LIMIT: (2, 10),
    LOCK: (15_000, 60_000),
}
# Only a run with at least this many rounds waits for locks to expire.
LONG_ROUNDS = 10


def change(case: str, settings: dict[str, str | None], kind: int = GROUP_TYPE, validate_only: bool = False) -> Step:
    """None deletes a setting. A broker's settings are changed for the whole cluster."""
    edits = [{"Name": k, "ConfigOperation": DELETE if v is None else SET, "Value": v} for k, v in settings.items()]
    changed = resource(GROUP if kind == GROUP_TYPE else "", kind, Configs=edits)
    return Step(case, "IncrementalAlterConfigs", 1, {"Resources": [changed], "ValidateOnly": validate_only})


def read(case: str, *keys: str) -> Step:
    return describe(case, 4, resource(GROUP, GROUP_TYPE, ConfigurationKeys=list(keys)), IncludeSynonyms=True)


def letters(case: str, count: int, partition: int = 0, topic: str = LETTERS) -> Step:
    """Reads a partition once it has `count` records. How a broker batches them depends on timing."""

    def has_arrived(response: Message) -> bool:
        # A response that overlaps an append may have only some of these up to date.
        return any(
            min(p["HighWatermark"], p["LastStableOffset"], len(p["Records"])) >= count
            for each in without_batches(deepcopy(response))["Responses"]
            for p in each["Partitions"]
        )

    def without_batches(response: Message) -> Message:
        for each in (p for topic in response.get("Responses", ()) for p in topic["Partitions"]):
            fetched = batches.describe(each["Records"] or b"")
            each["Records"] = [record | {"Attributes": b["Attributes"]} for b in fetched for record in b["Records"]]
        return response

    return replace(fetch(case, 12, at(0, partition, topic)), until=has_arrived, view=without_batches)


def finished(case: str) -> Step:
    """Waits until the group has no backlog."""
    return replace(offsets(case), until=lambda response: "'Lag': 0" in str(response))


def settings() -> Steps:
    yield from (*ready_topic(LETTERS, 1, {ENABLE: "true"}), read("defaults", NAME, COPY))
    cases: dict[str, dict[str, str | None]] = {
        "valid": {NAME: LETTERS, COPY: "true"},
        "spellings": {NAME: f" {LETTERS} ", COPY: "FALSE"},
        "internal name": {NAME: "__dlq"},
        "not a boolean": {COPY: "yes"},
        "empty name": {NAME: ""},
        "unset": {NAME: None, COPY: None},
    }
    for case, changes in cases.items():
        yield from (change(case, changes), read(case, NAME, COPY))
    names = {"missing topic": "dlq.~missing", "no prefix": "~d", "invalid name": "dlq.~a b"}
    yield from (change(case, {NAME: name}, validate_only=True) for case, name in names.items())
    yield describe("broker", 4, resource("1", BROKER, ConfigurationKeys=[CREATE, PREFIX]))


def bounds() -> Steps:
    for key, (least, most) in BOUNDS.items():
        values = {"least": least, "most": most, "just below": least - 1, "just above": most + 1}
        values |= {"one": 1, "zero": 0, "negative": -1, "largest": 2**31 - 1, "overflow": 2**31}
        yield from (change(f"{case}, {key}", {key: str(value)}, validate_only=True) for case, value in values.items())
    for kind in ("consumer", "share"):
        heartbeat, session = f"{kind}.heartbeat.interval.ms", f"{kind}.session.timeout.ms"
        yield change("heartbeat equals session", {heartbeat: "15000", session: "15000"})
        yield change("valid and invalid", {session: "50000", heartbeat: "1"})
        yield read("after the refusals", heartbeat, session)


def causes(copies: bool, codec: str) -> Steps:
    """The member holds no other record at a last delivery, because sq sends that alone."""
    a = Member("a")

    def deliver(*fields: tuple[bytes | None, bytes | None]) -> Steps:
        records = [Record(PAST_MS, key, value, (("own", b"header"),)) for key, value in fields]
        yield from (produce("set-up", 9, ("~a", 0, batch(records, codec))), a.fetch("set-up"))

    def deliver_twice(offset: int, key: bytes | None, value: bytes | None) -> Steps:
        yield from deliver((key, value))
        yield from (a.acknowledge("set-up", (offset, offset, [RELEASE])), a.fetch("last delivery"))

    yield from (*queue(), *ready_topic(LETTERS, 1, {ENABLE: "true"}))
    yield from (change("set-up", {NAME: LETTERS, COPY: str(copies).lower(), LIMIT: "2"}), a.join("set-up"))
    yield from deliver((b"accepted", b""), (b"gap", b""), (b"key", b"value"), (None, b""))
    yield from (a.acknowledge("rejected", (0, 1, [ACCEPT, GAP]), (2, 3, [REJECT])), letters("rejected", 2))
    yield from deliver_twice(4, b"", None)
    yield from (a.acknowledge("released", (4, 4, [RELEASE])), letters("released", 3))
    yield from deliver_twice(5, b"k", b"v")
    yield from (a.acknowledge("rejected at the limit", (5, 5, [REJECT])), letters("rejected at the limit", 4))
    yield from deliver_twice(6, None, None)
    yield from (a.acknowledge("closed", ShareSessionEpoch=-1, Topics=[]), letters("closed", 5), finished("finished"))


def permissions() -> Steps:
    """The user may alter the group's settings, and at first nothing else."""
    yield from ready_topic(LETTERS, 1, {ENABLE: "true"})
    yield security.create("set-up", 3, security.acl("AlterConfigs", security.GROUP, GROUP))
    yield from (security.alter("set-up", security.credential()), *security.scram("set-up", "sasl"))
    yield replace(change("without Write", {NAME: LETTERS}), connection="sasl")
    yield security.create("set-up", 3, security.acl("Write", name=LETTERS))
    yield replace(change("with Write", {NAME: LETTERS}), connection="sasl")


def expired_lock() -> Steps:
    a = Member("a")
    yield from (*queue(1), *ready_topic(LETTERS, 1, {ENABLE: "true"}))
    yield change("set-up", {NAME: LETTERS, LIMIT: "2", LOCK: str(BOUNDS[LOCK][0])})
    yield from (a.join("set-up"), a.fetch("set-up"), a.acknowledge("set-up", (0, 0, [RELEASE])))
    yield from (a.fetch("last delivery"), a.fetch("not delivered again", MaxWaitMs=BOUNDS[LOCK][0]))
    yield letters("expired", 1)


def partitions() -> Steps:
    a = Member("a")
    yield from (*ready_topic("~a", 4), *ready_topic(LETTERS, 3, {ENABLE: "true"}), change("set-up", {NAME: LETTERS}))
    for partition in range(4):
        yield from (produce("set-up", 9, ("~a", partition, batch(numbered(1)))), alter("set-up", 0, "~a", partition))
    yield a.join("set-up")
    for partition in range(4):
        member = Member(f"member {partition}")
        yield member.fetch("set-up", Topics=acknowledgements((), "~a", partition))
        yield member.acknowledge("rejected", Topics=acknowledgements(((0, 0, [REJECT]),), "~a", partition))
        yield letters(f"partition {partition}", 1 + partition // 3, partition % 3)


def large_record() -> Steps:
    a = Member("a")
    records = [Record(PAST_MS, b"key", b"v" * size, ()) for size in (3000, 10)]
    yield from (*ready_topic("~a"), produce("set-up", 9, ("~a", 0, batch(records))), alter("set-up", 0))
    yield from ready_topic(LETTERS, 1, {ENABLE: "true", "max.message.bytes": "1000"})
    yield from (change("set-up", {NAME: LETTERS, COPY: "true"}), a.join("set-up"), a.fetch("set-up"))
    yield from (a.acknowledge("too large", (0, 0, [REJECT])), letters("too large", 1))
    yield from (a.acknowledge("small", (1, 1, [REJECT])), letters("small", 2))


def unusable_topic() -> Steps:
    """The first record is rejected while the topic takes no dead letters, and the second afterwards."""
    a = Member("a")
    enable = {"Resources": [resource(LETTERS, Configs=[{"Name": ENABLE, "Value": "true"}])]}
    yield from (*queue(2), *ready_topic(LETTERS, 1, {ENABLE: "true"}), change("set-up", {NAME: LETTERS}))
    yield Step("set-up", "AlterConfigs", 2, {"Resources": [resource(LETTERS, Configs=[])]})
    yield from (a.join("set-up"), a.fetch("set-up"), a.acknowledge("not enabled", (0, 0, [REJECT])))
    yield a.idle("not delivered again")
    yield from (Step("set-up", "AlterConfigs", 2, enable), a.acknowledge("enabled again", (1, 1, [REJECT])))
    yield from (finished("finished"), letters("enabled again", 1))


def automatic_creation() -> Steps:
    a, name = Member("a"), "dead.~d"
    yield from (*queue(1), change("for the cluster", {CREATE: "true", PREFIX: "dead."}, BROKER))
    yield describe("for the cluster", 4, resource("1", BROKER, ConfigurationKeys=[CREATE, PREFIX]))
    yield from (change("set-up", {NAME: name}), a.join("set-up"), a.fetch("set-up"))
    yield from (a.acknowledge("created", (0, 0, [REJECT])), letters("created", 1, topic=name))
    yield describe("created", 4, resource(name, ConfigurationKeys=[ENABLE, "message.timestamp.type"]))
    yield change("unset", {CREATE: None, PREFIX: None}, BROKER)


def sequences(_rng: random.Random, rounds: int) -> Iterator[Sequence]:
    for steps in (settings, bounds, permissions, partitions, large_record, unusable_topic):
        yield Sequence(steps.__name__, [*steps()])
    yield Sequence("causes", [*causes(False, "none")])
    yield Sequence("causes with copies", [*causes(True, "gzip")])
    yield Sequence("automatic_creation", [*automatic_creation()], alone=True)
    if rounds >= LONG_ROUNDS:
        yield Sequence("expired_lock", [*expired_lock()])
