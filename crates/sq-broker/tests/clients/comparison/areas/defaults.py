"""The brokers' defaults for topics, and the replication throttles."""

import random
from collections.abc import Iterator

from ..batches import batch, numbered
from ..steps import Sequence, Step, create_topic
from ._admin import BROKER_ID, create, new_topic
from ._records import at, delete_records, fetch, produce, ready_topic
from .quotas_settings_oauth import edit, read
from .settings import APPEND, BROKER, POLICY, SUBTRACT, TOPIC, replace

CLUSTER, ONE_BROKER = (BROKER, ""), (BROKER, str(BROKER_ID))
DEFAULT_POLICY, MIN_INSYNC = "log.cleanup.policy", "min.insync.replicas"
THROTTLES = (
    "leader.replication.throttled.rate",
    "follower.replication.throttled.rate",
    "replica.alter.log.dirs.io.max.bytes.per.second",
)


def batch_format(key: str, for_cluster: str, for_broker: str) -> Iterator[Step]:
    yield from ready_topic("~a")
    changes = ((CLUSTER, for_cluster), (ONE_BROKER, for_broker), (ONE_BROKER, None), (CLUSTER, None))
    for offset, (resource, value) in enumerate(changes):
        case = f"{key}={value} for {resource}"
        yield edit(case, resource, key, value)
        yield from (read(case, ONE_BROKER, key), read(case, CLUSTER, key))
        yield read(case, (TOPIC, "~a"), key.removeprefix("log."))
        yield from (produce(case, 9, ("~a", 0, batch(numbered(1)))), fetch(case, 12, at(offset)))
    yield edit("invalid value", ONE_BROKER, key, "x")


def min_insync() -> Iterator[Step]:
    yield from ready_topic("~a")
    for value in ("2", "1"):
        case = f"default minimum {value}"
        yield edit(case, CLUSTER, MIN_INSYNC, value)
        yield from (read(case, resource, MIN_INSYNC) for resource in (CLUSTER, ONE_BROKER, (TOPIC, "~a")))
        yield produce(case, 9, ("~a", 0, batch(numbered(1))))
    yield from (edit("minimum of one broker", ONE_BROKER, MIN_INSYNC, value) for value in ("2", None))
    yield edit("no default minimum", CLUSTER, MIN_INSYNC, None)


def cleanup_policy() -> Iterator[Step]:
    yield from (create_topic("~old"), create_topic("~own", settings={POLICY: "compact"}))
    yield edit("default policy", CLUSTER, DEFAULT_POLICY, "compact")
    yield from (read("default policy", resource, DEFAULT_POLICY) for resource in (CLUSTER, ONE_BROKER))
    yield read("topic from before the default", (TOPIC, "~old"), POLICY)
    yield from (*ready_topic("~a"), create("new topic", 7, new_topic("~b")))
    yield delete_records("new topic", 2, ("~a", 0, 0))
    for name in ("~a", "~own"):
        yield from (replace("omitted policy", 2, [], name), read("omitted policy", (TOPIC, name), POLICY))
    for operation in (APPEND, SUBTRACT):
        yield edit("edited default", CLUSTER, DEFAULT_POLICY, "delete", operation)
        yield read("edited default", CLUSTER, DEFAULT_POLICY)
    yield edit("invalid value", ONE_BROKER, DEFAULT_POLICY, "x")
    yield edit("removed default", CLUSTER, DEFAULT_POLICY, None)
    yield read("topic from before the removal", (TOPIC, "~a"), POLICY)
    yield from (create_topic("~c"), read("removed default", (TOPIC, "~c"), POLICY))


def throttles() -> Iterator[Step]:
    for key in THROTTLES:
        for resource in (ONE_BROKER, CLUSTER):
            for value in (None, "1000000", "0", str(2**63 - 1), None):
                yield from (edit(f"throttle {value}", resource, key, value), read(f"throttle {value}", resource, key))
        yield from (edit("invalid value", ONE_BROKER, key, "x"), edit("negative value", ONE_BROKER, key, "-1"))


def sequences(_rng: random.Random, _rounds: int) -> Iterator[Sequence]:
    for key, *values in (
        ("compression.type", "gzip", "zstd"),
        ("log.message.timestamp.type", "LogAppendTime", "CreateTime"),
    ):
        yield Sequence(key, [*batch_format(key, *values)], alone=True)
    yield from (Sequence(each.__name__, [*each()], alone=True) for each in (min_insync, cleanup_policy, throttles))
