"""Requests and members for the areas on groups and transactions. The group is `~g` unless a step names another."""

import struct
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from ..codec import Message
from ..run import Run
from ..steps import Receive, Step, create_topic, saved

GROUP = "~g"
# No member may time out on a loaded machine.
TIMEOUT_MS = 600_000
Partitions = dict[str, list[int]]


def topics(**sizes: int) -> list[Step]:
    """Metadata names the topics' ids, which assignments then refer to."""
    names = {"Topics": [{"Name": f"~{name}"} for name in sizes], "AllowAutoTopicCreation": False}
    return [*(create_topic(f"~{name}", size) for name, size in sizes.items()), Step("set-up", "Metadata", 12, names)]


def _string(run: Run, text: str) -> bytes:
    data = run.resolve(text).encode()
    return struct.pack(">h", len(data)) + bytes(data)


def _partitions(run: Run, partitions: Partitions) -> bytes:
    items = (_string(run, name) + struct.pack(f">i{len(all)}i", len(all), *all) for name, all in partitions.items())
    return struct.pack(">i", len(partitions)) + b"".join(items)


def subscription(*names: str, owned: Partitions | None = None) -> Callable[[Run], bytes]:
    """Version 1 of a consumer's metadata, without user data."""

    def encode(run: Run) -> bytes:
        data = struct.pack(">hi", 1, len(names)) + b"".join(_string(run, name) for name in names)
        return data + struct.pack(">i", -1) + _partitions(run, owned or {})

    return encode


def assignment(partitions: Partitions, user_data: bytes = b"") -> Callable[[Run], bytes]:
    tail = struct.pack(">i", len(user_data) or -1) + user_data
    return lambda run: struct.pack(">h", 1) + _partitions(run, partitions) + tail


def protocols(*names: str, metadata: object = subscription("~a")) -> list[Message]:
    return [{"Name": name, "Metadata": metadata} for name in names]


def remembered(name: str, key: str, default: Any) -> Callable[[Run], Any]:
    """A field of the last successful response that was saved under `name`, as a client keeps it."""

    def look_up(run: Run) -> Any:
        state, response = run.saved.setdefault(f"state of {name}", {}), run.saved.pop(name, {})
        if response.get("ErrorCode") == 0:
            state |= {each: value for each, value in response.items() if value is not None}
        return state.get(key, default)

    return look_up


def shifted(value: Callable[[Run], int], by: int) -> Callable[[Run], int]:
    return lambda run: value(run) + by


def commit(case: str, version: int = 9, offsets: Partitions | None = None, at: int = 5, **fields: Any) -> Step:
    """Commits offset `at`. Fields that start with `Committed` go to each partition."""
    each = {"CommittedOffset": at} | {key: fields.pop(key) for key in list(fields) if key.startswith("Committed")}
    named = ({"~a": [0]} if offsets is None else offsets).items()
    listed = [{"Name": name, "Partitions": [{"PartitionIndex": n} | each for n in all]} for name, all in named]
    return Step(case, "OffsetCommit", version, {"GroupId": GROUP, "Topics": listed} | fields)


def fetch_offsets(
    case: str, version: int = 9, wanted: Partitions | None = None, stable: bool = False, **fields: Any
) -> Step:
    listed = None if wanted is None else [{"Name": name, "PartitionIndexes": all} for name, all in wanted.items()]
    group = {"GroupId": GROUP, "Topics": listed} | fields
    body = {"GroupId": group["GroupId"], "Topics": listed, "Groups": [group], "RequireStable": stable}
    return Step(case, "OffsetFetch", version, body)


def delete_offsets(case: str, partitions: Partitions, group: str = GROUP) -> Step:
    listed = [{"Name": name, "Partitions": [{"PartitionIndex": n} for n in all]} for name, all in partitions.items()]
    return Step(case, "OffsetDelete", 0, {"GroupId": group, "Topics": listed})


def describe(case: str, version: int = 6, *groups: str) -> Step:
    return Step(case, "DescribeGroups", version, {"Groups": list(groups or [GROUP])})


def describe_consumers(case: str, version: int = 1, *groups: str) -> Step:
    return Step(case, "ConsumerGroupDescribe", version, {"GroupIds": list(groups or [GROUP])})


def list_groups(case: str, version: int = 5, **filters: list[str]) -> Step:
    return Step(case, "ListGroups", version, dict(filters))


def delete_groups(case: str, version: int = 2, *groups: str) -> Step:
    return Step(case, "DeleteGroups", version, {"GroupsNames": list(groups or [GROUP])})


def rebalancing(members: int) -> Step:
    """Waits until a deferred JoinGroup has started a rebalance."""

    def has_started(response: Message) -> bool:
        (group,) = response["Groups"]
        return bool(group["GroupState"] == "PreparingRebalance" and len(group["Members"]) == members)

    return replace(describe("rebalancing"), until=has_started)


@dataclass
class Classic:
    """A member of the classic protocol. Fields that are passed to a method replace those of the request."""

    name: str
    # Of JoinGroup. The other APIs use the version of the same Kafka release, or their nearest.
    version: int = 9
    instance: str | None = None
    offers: list[Message] = field(default_factory=lambda: protocols("range"))

    def id(self, run: Run) -> str:
        issued = saved(f"id of {self.name}", "MemberId", default="unknown")(run)
        return str(remembered(self.name, "MemberId", issued)(run))

    def generation(self, run: Run) -> int:
        return int(remembered(self.name, "GenerationId", 0)(run))

    def _body(self, **fields: Any) -> Message:
        return {"GroupId": GROUP, "MemberId": self.id, "GroupInstanceId": self.instance} | fields

    def join(self, case: str, defer: bool = False, **fields: Any) -> Step:
        body = self._body(SessionTimeoutMs=TIMEOUT_MS, RebalanceTimeoutMs=TIMEOUT_MS, ProtocolType="consumer")
        body |= {"Protocols": self.offers} | fields
        return Step(case, "JoinGroup", self.version, body, self.name, self.name, defer)

    def enter(self, case: str, defer: bool = False, **fields: Any) -> list[Step]:
        """The first join, which takes two requests if the broker issues an id first."""
        if self.version < 4 or self.instance:
            return [self.join(case, defer, MemberId="", **fields)]
        first = replace(self.join(case, MemberId="", **fields), save=f"id of {self.name}")
        return [first, self.join(case, defer, **fields)]

    def receive(self) -> Receive:
        return Receive(self.name)

    def sync(self, case: str, *assigned: tuple[Classic, object], defer: bool = False, **fields: Any) -> Step:
        body = self._body(GenerationId=self.generation, ProtocolType="consumer")
        body["ProtocolName"] = remembered(self.name, "ProtocolName", "range")
        body["Assignments"] = [{"MemberId": member.id, "Assignment": data} for member, data in assigned]
        version = (0, 0, 1, 2, 2, 3, 4, 5, 5, 5)[self.version]
        return Step(case, "SyncGroup", version, body | fields, connection=self.name, defer=defer)

    def heartbeat(self, case: str, **fields: Any) -> Step:
        version = (0, 0, 1, 2, 2, 3, 4, 4, 4, 4)[self.version]
        return Step(case, "Heartbeat", version, self._body(GenerationId=self.generation) | fields)

    def leave(self, case: str, **fields: Any) -> Step:
        member = self._body(**fields)
        body = {"GroupId": member.pop("GroupId"), "MemberId": member["MemberId"], "Members": [member]}
        return Step(case, "LeaveGroup", (0, 0, 1, 2, 2, 3, 4, 4, 5, 5)[self.version], body)

    def commit(self, case: str, **fields: Any) -> Step:
        version = (2, 2, 3, 4, 6, 7, 8, 8, 8, 9)[self.version]
        return commit(case, version, **self._body(GenerationIdOrMemberEpoch=self.generation) | fields)

    def alone(self, data: object = assignment({"~a": [0, 1]}), **fields: Any) -> list[Step]:
        """Forms a stable group of one."""
        kind = {key: fields[key] for key in ("GroupId", "ProtocolType") if key in fields}
        return [*self.enter("first member", **fields), self.sync("first member", (self, data), defer=False, **kind)]


@dataclass
class Consumer:
    """A member of the consumer protocol (KIP-848). It asks for `range`, whose result does not depend on the broker."""

    name: str
    version: int = 1
    instance: str | None = None

    def id(self, run: Run) -> str:
        return str(remembered(self.name, "MemberId", self.name)(run))

    def epoch(self, run: Run) -> int:
        return int(remembered(self.name, "MemberEpoch", 1)(run))

    def assigned(self, run: Run) -> list[Message]:
        return list(remembered(self.name, "Assignment", {"TopicPartitions": []})(run)["TopicPartitions"])

    def heartbeat(self, case: str, **fields: Any) -> Step:
        body = {"GroupId": GROUP, "MemberId": self.id, "MemberEpoch": self.epoch, "InstanceId": self.instance}
        return Step(case, "ConsumerGroupHeartbeat", self.version, body | fields, self.name)

    def join(self, case: str, **fields: Any) -> Step:
        body: Message = {"MemberEpoch": 0, "RebalanceTimeoutMs": TIMEOUT_MS, "SubscribedTopicNames": ["~a"]}
        return self.heartbeat(case, **body | {"ServerAssignor": "range", "TopicPartitions": []} | fields)

    def acknowledge(self, case: str, **fields: Any) -> Step:
        return self.heartbeat(case, TopicPartitions=self.assigned, **fields)

    def leave(self, case: str, epoch: int = -1) -> Step:
        return self.heartbeat(case, MemberEpoch=epoch)

    def commit(self, case: str, **fields: Any) -> Step:
        member: Message = {"MemberId": self.id, "GenerationIdOrMemberEpoch": self.epoch}
        member["GroupInstanceId"] = self.instance
        return commit(case, **member | fields)

    def fetch_offsets(self, case: str, **fields: Any) -> Step:
        member: Message = {"MemberId": self.id, "MemberEpoch": self.epoch}
        return fetch_offsets(case, **member | fields)
