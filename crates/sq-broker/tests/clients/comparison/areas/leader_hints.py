"""The leaders that Produce and Fetch name in their refusals (KIP-951). Every request goes to the first of two brokers."""

import random
from collections.abc import Iterator
from dataclasses import replace

from ..batches import batch, numbered
from ..codec import Message
from ..steps import Sequence, Step
from ._admin import TIMEOUT_MS
from ._records import LATEST, at, epoch, fetch, list_offsets, produce, since

BROKERS = 2
ONE = batch(numbered(1))


def is_served(response: Message) -> bool:
    return not any(partition["ErrorCode"] for topic in response["Topics"] for partition in topic["Partitions"])


def await_leadership(partition: int) -> Step:
    return replace(list_offsets("set-up", 1, since(LATEST, partition)), until=is_served)


def hints() -> Iterator[Step]:
    assignments = [{"PartitionIndex": n, "BrokerIds": [broker]} for n, broker in enumerate((2, 1, 2))]
    topic = {"Name": "~a", "NumPartitions": -1, "ReplicationFactor": -1, "Assignments": assignments}
    yield Step("set-up", "CreateTopics", 4, {"Topics": [topic], "timeoutMs": TIMEOUT_MS})
    yield await_leadership(1)
    for version in (9, 10, 12):
        yield produce("two refusals and a success", version, *(("~a", n, ONE) for n in range(3)))
    for version in (15, 16, 18):
        yield fetch("two refusals and a success", version, *(at(0, n) for n in range(3)))
    moved = [{"Name": "~a", "Partitions": [{"PartitionIndex": 0, "Replicas": [1]}]}]
    yield Step("set-up", "AlterPartitionReassignments", 0, {"TimeoutMs": TIMEOUT_MS, "Topics": moved})
    yield await_leadership(0)
    for version in (15, 16):
        yield fetch("old leader epoch", version, at(0, CurrentLeaderEpoch=epoch()))


def sequences(_rng: random.Random, _rounds: int) -> Iterator[Sequence]:
    yield Sequence("hints", [*hints()])
