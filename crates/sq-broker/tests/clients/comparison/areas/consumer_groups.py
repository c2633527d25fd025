"""The consumer group protocol (KIP-848), and groups whose members use both protocols."""

import random
from collections.abc import Iterator
from dataclasses import replace

from ..codec import Message
from ..steps import Receive, Sequence, Step, topic_id
from ._groups import (
    Classic,
    Consumer,
    assignment,
    commit,
    delete_groups,
    delete_offsets,
    describe,
    describe_consumers,
    fetch_offsets,
    list_groups,
    protocols,
    shifted,
    subscription,
    topics,
)

Steps = Iterator[Step | Receive]
BAD_JOINS: dict[str, Message] = {
    "empty group id": {"GroupId": ""},
    "blank group id": {"GroupId": " "},
    "empty instance id": {"InstanceId": ""},
    "empty rack id": {"RackId": ""},
    "no rebalance timeout": {"RebalanceTimeoutMs": -1},
    "no subscription": {"SubscribedTopicNames": None},
    "null partitions": {"TopicPartitions": None},
    "owned partitions": {"TopicPartitions": [{"TopicId": topic_id("~a"), "Partitions": [0]}]},
    "unknown assignor": {"ServerAssignor": "sticky"},
    "empty assignor": {"ServerAssignor": ""},
    "epoch 1": {"MemberEpoch": 1},
    "epoch -1": {"MemberEpoch": -1},
    "epoch -2": {"MemberEpoch": -2},
    "epoch -2 of an instance": {"MemberEpoch": -2, "InstanceId": "unknown"},
    "epoch -3": {"MemberEpoch": -3},
    "epoch 1 without a member id": {"MemberEpoch": 1, "MemberId": ""},
}


def empty_group() -> list[Step]:
    """A new group's epochs are one lower in sq. They are equal if it began as a classic group."""
    old, new = Classic("founder"), Consumer("successor")
    return [
        *old.alone(assignment({})),
        new.join("set-up", SubscribedTopicNames=[]),
        old.leave("set-up"),
        new.leave("set-up"),
    ]


def probes(state: str, member: Consumer) -> Iterator[Step]:
    """Requests that change no membership."""
    for by in (-1, 0, 1):
        epoch = shifted(member.epoch, by)
        yield member.commit(f"{state}, epoch {by:+}", offsets={"~a": [0]}, GenerationIdOrMemberEpoch=epoch)
        yield member.commit(f"{state}, epoch {by:+}", offsets={"~a": [2], "~b": [0]}, GenerationIdOrMemberEpoch=epoch)
        yield member.fetch_offsets(f"{state}, epoch {by:+}", MemberEpoch=epoch)
    yield from (each(f"{state}, unknown member", MemberId="unknown") for each in (member.commit, member.fetch_offsets))
    yield member.commit(f"{state}, no member", MemberId="")
    # A member that has left has no epoch, which is a case of its own below.
    yield member.fetch_offsets(f"{state}, no member", MemberId="", MemberEpoch=lambda run: max(member.epoch(run), 0))
    yield from (member.commit(f"{state}, old version", version=8), commit(f"{state}, not a member"))
    yield member.commit(f"{state}, no epoch", GenerationIdOrMemberEpoch=-1)
    yield member.commit(f"{state}, unknown instance", GroupInstanceId="unknown")
    yield member.fetch_offsets(f"{state}, no epoch", MemberEpoch=-1)
    yield member.fetch_offsets(f"{state}, empty id and no epoch", MemberId="", MemberEpoch=-1)
    yield member.heartbeat(f"{state}, epoch +9", MemberEpoch=shifted(member.epoch, 9))
    yield from (fetch_offsets(state, 8), fetch_offsets(state), delete_offsets(state, {"~a": [1], "~b": [0]}))
    yield from (describe_consumers(state, member.version), describe(state, 5), describe(state), list_groups(state))


def life_cycle(version: int) -> Steps:
    a, b = Consumer("a", version), Consumer("b", version)
    yield from (
        *topics(a=3, b=1),
        *empty_group(),
        a.join("first member", RackId="rack"),
        a.heartbeat("idle"),
        a.acknowledge("all"),
    )
    yield from (*probes("stable", a), delete_groups("stable"), b.join("second member"), describe_consumers("joined"))
    yield from (a.heartbeat("must revoke"), a.heartbeat("has not revoked"), b.acknowledge("waits"))
    yield from (*probes("revoking", a), a.acknowledge("has revoked"), *probes("revoked", a))
    yield a.acknowledge("previous epoch", MemberEpoch=shifted(a.epoch, -1))
    yield a.heartbeat("previous epoch, no partitions", MemberEpoch=shifted(a.epoch, -1))
    yield from (
        b.heartbeat("takes over"),
        b.acknowledge("full", RebalanceTimeoutMs=600_000, SubscribedTopicNames=["~a"]),
    )
    yield from (b.heartbeat("more topics", SubscribedTopicNames=["~b", "~a", "~b", "~unknown"]), a.acknowledge("idle"))
    yield from (describe_consumers("more topics"), a.join("joins again"), a.heartbeat("other rack", RackId="other"))
    yield from (b.heartbeat("no topics", SubscribedTopicNames=[]), b.acknowledge("no topics"), a.acknowledge("idle"))
    yield from (
        describe_consumers("no topics"),
        b.leave("follower"),
        b.leave("again"),
        b.heartbeat("has left", MemberEpoch=3),
    )
    yield from (a.leave("last member"), describe_consumers("empty"), list_groups("empty"), commit("empty"))
    yield from (a.join("empty group"), a.leave("last member"), delete_groups("empty"), describe_consumers("deleted"))


def bad_joins(version: int) -> Steps:
    a, b = Consumer("a", version), Consumer("b", version)
    yield from topics(a=1)
    for state in ("no group", "stable"):
        yield from (b.join(f"{state}, {case}", **fields) for case, fields in BAD_JOINS.items())
        yield list_groups(state)
        if state == "no group":
            yield from (*empty_group(), a.join("first member"))
    for case, groups in (("empty id", [""]), ("unknown id", ["~unknown"]), ("repeated id", ["~g", "~g"])):
        yield describe_consumers(case, version, *groups)
    body = {"GroupIds": ["~g", "~unknown"], "IncludeAuthorizedOperations": True}
    yield Step("operations", "ConsumerGroupDescribe", version, body)
    yield Step("no groups", "ConsumerGroupDescribe", version, {})
    yield from (list_groups(f"type {kind}", TypesFilter=[kind]) for kind in ("consumer", "classic"))
    yield b.join("no member id", MemberId="", SubscribedTopicNames=[])
    yield Consumer("c", version).join("new group, no topics", GroupId="~h", SubscribedTopicNames=[])
    yield Consumer("d", version).join(
        "new group, bad topic names", GroupId="~i", SubscribedTopicNames=["", "bad name!"]
    )


def static_members() -> Steps:
    a, b, new_a = Consumer("a", 1, "one"), Consumer("b", 1, "two"), Consumer("new a", 1, "one")
    yield from (
        *topics(a=3, b=1),
        *empty_group(),
        a.join("first member"),
        b.join("second member"),
        a.acknowledge("must revoke"),
    )
    yield from (a.acknowledge("has revoked"), b.acknowledge("takes over"), *probes("static", a))
    yield from (new_a.join("instance in use"), new_a.heartbeat("instance in use"), new_a.leave("instance in use", -2))
    yield from (
        a.heartbeat("another's instance", InstanceId="two"),
        a.heartbeat("unknown instance", InstanceId="three"),
    )
    yield from (a.heartbeat("no instance id", InstanceId=None), a.leave("for a restart", -2), a.leave("again", -2))
    yield from (describe_consumers("restarting"), b.acknowledge("restarting"), new_a.join("restart"))
    yield from (
        a.heartbeat("replaced", MemberEpoch=new_a.epoch),
        a.commit("replaced", GenerationIdOrMemberEpoch=new_a.epoch),
    )
    yield from (
        describe_consumers("restarted"),
        new_a.leave("for a restart", -2),
        new_a.join("restart with the same id"),
    )
    yield from (new_a.leave("for good"), b.acknowledge("takes over"), describe_consumers("left"))
    for case, member in (
        ("unknown", {"GroupInstanceId": "one"}),
        ("fenced", {"MemberId": "a", "GroupInstanceId": "two"}),
        ("by instance id", {"GroupInstanceId": "two"}),
    ):
        yield from (Step(case, "LeaveGroup", 5, {"GroupId": "~g", "Members": [member]}), describe_consumers(case))


def static_rejoin() -> Steps:
    a, b = Consumer("a", 1, "one"), Consumer("b")
    yield from (
        *topics(a=1, b=1),
        *empty_group(),
        a.join("first member"),
        b.join("second member", SubscribedTopicNames=["~b"]),
    )
    yield from (b.leave("second member"), describe_consumers("after a leave"), a.acknowledge("after a leave"))
    yield from (a.join("static rejoin", SubscribedTopicNames=["~a", "~b"]), describe_consumers("static rejoin"))


def assignors() -> Steps:
    a, b = Consumer("a"), Consumer("b")
    yield from (
        *topics(a=2, b=2),
        *empty_group(),
        a.join("default assignor", ServerAssignor=None),
        describe_consumers("default assignor"),
    )
    yield from (b.join("uniform", ServerAssignor="uniform", SubscribedTopicNames=["~b"]), a.acknowledge("uniform"))
    yield from (
        describe_consumers("uniform"),
        b.leave("uniform"),
        a.acknowledge("other assignor", ServerAssignor="range"),
    )
    yield describe_consumers("other assignor")


def changing_topics() -> Steps:
    a = Consumer("a")
    yield from (*topics(a=1), *empty_group(), a.join("one topic is missing", SubscribedTopicNames=["~a", "~b"]))
    grow = {"Topics": [{"Name": "~a", "Count": 2, "Assignments": None}], "TimeoutMs": 30_000}
    delete = {"TopicNames": ["~a"], "TimeoutMs": 30_000}
    for case, change in (
        ("topic created", topics(b=1)),
        ("topic grown", [Step("set-up", "CreatePartitions", 0, grow)]),
        ("topic deleted", [Step("set-up", "DeleteTopics", 1, delete)]),
    ):
        yield from (*change, replace(a.heartbeat(case), until=lambda response: response["Assignment"]))
        yield from (a.acknowledge(case), describe_consumers(case))


def patterns() -> Steps:
    a = Consumer("a")
    yield from (*topics(a=1, ab=1, b=1), *empty_group())
    for text in ("(", "a**", "(?=a)", r"(a)\1", "[z-a]"):
        yield a.join(f"invalid pattern {text}", SubscribedTopicNames=None, SubscribedTopicRegex=text)
    yield Consumer("b").join(
        "new group, empty pattern", GroupId="~h", SubscribedTopicNames=None, SubscribedTopicRegex=""
    )
    yield a.join("pattern", SubscribedTopicNames=["~b"], SubscribedTopicRegex="~a|b")

    def has_matched(response: Message) -> bool:
        return len((response["Assignment"] or {}).get("TopicPartitions", ())) == 2

    full = a.acknowledge(
        "pattern", RebalanceTimeoutMs=600_000, SubscribedTopicNames=["~b"], SubscribedTopicRegex="~a|b"
    )
    yield from (replace(full, until=has_matched), describe_consumers("pattern"))
    yield from (a.commit("set-up"), delete_offsets("pattern", {"~a": [0], "~ab": [0]}))


def both_protocols(version: int) -> Steps:
    """The members are static, because the range assignor would otherwise order them by their random ids."""
    old, new = Classic("old", version, "one"), Consumer("new", 1, "two")
    yield from (*topics(a=2, b=1), *old.alone(), new.heartbeat("classic group"), new.leave("classic group"))
    yield from (new.join("upgrade"), describe_consumers("upgraded"), describe("upgraded"), list_groups("upgraded"))
    yield from (old.commit("upgraded"), old.heartbeat("upgraded"))
    owning = protocols("range", metadata=subscription("~a", owned={"~a": [0, 1]}))
    yield from (old.join("cooperative", Protocols=owning), old.sync("must revoke"), new.acknowledge("waits"))
    yield from (
        old.join("has revoked"),
        old.sync("has revoked"),
        old.heartbeat("stable"),
        new.acknowledge("takes over"),
    )
    yield from (describe_consumers("stable", 0), describe_consumers("stable"), old.commit("stable"))
    for by in (-1, 1):
        generation = shifted(old.generation, by)
        yield from (request(f"generation {by:+}", GenerationId=generation) for request in (old.heartbeat, old.sync))
        yield old.commit(f"generation {by:+}", GenerationIdOrMemberEpoch=generation)
    for request in (old.heartbeat, old.sync, old.commit, old.join, old.leave):
        yield from (request("unknown instance", GroupInstanceId="three"), request("fenced", MemberId="unknown"))
    for request in (old.heartbeat, old.sync):
        yield request("a consumer's id", MemberId=new.id, GroupInstanceId=None, GenerationId=new.epoch)
    other = Classic("other", version)
    yield other.join("other type", MemberId="", ProtocolType="connect")
    yield other.join("other protocol", MemberId="", Protocols=protocols("x"))
    yield other.join("no protocols", MemberId="", Protocols=[])
    yield other.join("short session", MemberId="", SessionTimeoutMs=1)
    yield from (old.sync("other protocol", ProtocolName="x"), new.leave("downgrade"), list_groups("downgraded"))
    yield from (old.heartbeat("downgraded"), old.join("downgraded"), old.sync("downgraded", (old, b"all")))
    yield describe("downgraded")


def classic_joins_later() -> Steps:
    old, new = Classic("old", offers=protocols("range", metadata=subscription("~b"))), Consumer("new")
    yield from (
        *topics(a=1, b=1),
        *empty_group(),
        commit("set-up"),
        new.join("first member"),
        *old.enter("consumer group"),
    )
    yield from (old.sync("consumer group"), old.heartbeat("consumer group"), describe_consumers("both"))
    yield from (old.leave("consumer group"), new.acknowledge("alone"), new.leave("last member"))
    later = Classic("later")
    yield from (*later.alone(), describe("was a consumer group"), later.leave("last member"))
    yield from (
        new.heartbeat("empty classic group", MemberEpoch=1),
        new.join("new group, was classic"),
        fetch_offsets("kept"),
    )


def refused_upgrades() -> Steps:
    yield from topics(a=1)
    for name, data, fields in (
        ("connect", b"", {"ProtocolType": "connect"}),
        ("user data", assignment({"~a": [0]}, b"data"), {}),
        ("bad assignment", b"?", {}),
        ("bad subscription", assignment({}), {"Protocols": protocols("range", metadata=b"?")}),
    ):
        yield from Classic(name).alone(data, GroupId=f"~{name}", **fields)
        yield from (Consumer("new").join(name, GroupId=f"~{name}"), describe(name, 6, f"~{name}"))


def random_members(rng: random.Random) -> Steps:
    """No member is static, because the brokers' states differ after `static_rejoin`."""
    members = [Consumer(name, rng.randrange(2)) for name in "abc"]
    yield from (*topics(a=3, b=2), *empty_group(), members[0].join("first member"))
    for _ in range(rng.randint(20, 45)):
        member, names = rng.choice(members), rng.sample(["~a", "~b", "~unknown"], rng.randint(1, 3))
        # The brokers differ between a leave and the next heartbeat, and if topics change during a revocation.
        revoked, reassigned = [member.acknowledge("random")] * 2, [each.acknowledge("random") for each in members]
        choices = [
            ([member.join("random", SubscribedTopicNames=names)], 4),
            ([member.acknowledge("random")], 8),
            ([member.heartbeat("random")], 2),
            ([*revoked, member.heartbeat("other topics", SubscribedTopicNames=names)], 2),
            ([member.leave("random"), *reassigned], 1),
            ([rng.choice(list(probes("random", member)))], 5),
            ([describe_consumers("random")], 2),
        ]
        yield from rng.choices(*zip(*choices, strict=True))[0]


def sequences(rng: random.Random, rounds: int) -> Iterator[Sequence]:
    for each in (
        static_members,
        static_rejoin,
        assignors,
        changing_topics,
        patterns,
        classic_joins_later,
        refused_upgrades,
    ):
        yield Sequence(each.__name__.replace("_", " "), list(each()))
    for of_version, versions in ((life_cycle, (0, 1)), (bad_joins, (0, 1)), (both_protocols, (5, 9))):
        for version in versions:
            yield Sequence(f"{of_version.__name__.replace('_', ' ')} v{version}", list(of_version(version)))
    for number in range(rounds):
        yield Sequence(f"random {number}", list(random_members(rng)))
