"""Quotas, the settings of brokers and groups, ListConfigResources, and OAUTHBEARER."""

import random
from collections.abc import Iterator

from suite import issuer

from ..codec import Message
from ..steps import Sequence, Step, create_topic
from ._admin import BROKER_ID
from .security import handshake, is_open, token

TOPIC, BROKER, BROKER_LOGGER, GROUP = 2, 4, 8, 32
SET, DELETE, APPEND = 0, 1, 2
EXACT, DEFAULT = 0, 1
PRODUCE, FETCH, TIME = "producer_byte_rate", "consumer_byte_rate", "request_percentage"
MUTATIONS, CONNECTIONS = "controller_mutation_rate", "connection_creation_rate"
# Each has a name with the run's prefix, so that no quota applies to another run.
Entity = list[tuple[str, str | None]]
USER: Entity = [("user", "~u")]
ENTITIES: list[Entity] = [USER, [*USER, ("client-id", "~c")], [*USER, ("client-id", None)]]
ADDRESS: Entity = [("ip", "192.0.2.1")]


def entry(entity: Entity, *changes: tuple[str, float | None]) -> Message:
    operations = [{"Key": key, "Value": value or 0.0, "Remove": value is None} for key, value in changes]
    return {"Entity": [{"EntityType": kind, "EntityName": name} for kind, name in entity], "Ops": operations}


def alter(case: str, version: int, *entries: Message, validate_only: bool = False) -> Step:
    return Step(case, "AlterClientQuotas", version, {"Entries": list(entries), "ValidateOnly": validate_only})


def describe(case: str, version: int, entity: Entity, strict: bool = True) -> Step:
    asked = [
        {"EntityType": kind, "MatchType": DEFAULT if name is None else EXACT, "Match": name} for kind, name in entity
    ]
    return Step(case, "DescribeClientQuotas", version, {"Components": asked, "Strict": strict})


def quotas(version: int) -> Iterator[Step]:
    yield alter("validate only", version, entry(USER, (PRODUCE, 1)), validate_only=True)
    yield describe("validate only", version, USER)
    for number, entity in enumerate(ENTITIES, 1):
        yield alter("valid", version, entry(entity, (PRODUCE, number), (FETCH, 2**40), (TIME, 0.5), (MUTATIONS, 1.5)))
    for entity in ENTITIES:
        yield describe("valid", version, entity)
    yield describe("not strict", version, [("client-id", "~c")], strict=False)
    yield alter("remove", version, entry(USER, (PRODUCE, None), (FETCH, None), (TIME, 7)))
    yield describe("remove", version, USER)
    cases = {
        "no operations": entry(USER),
        "remove unset": entry(USER, (PRODUCE, None)),
        "unknown quota": entry(USER, ("color", 1)),
        "remove unknown": entry(USER, ("color", None)),
        "repeated quota": entry(USER, (PRODUCE, 1), (PRODUCE, 2)),
        "fraction": entry(USER, (PRODUCE, 1.5)),
        "zero": entry(USER, (TIME, 0)),
        "negative": entry(USER, (FETCH, -1)),
        "connections of a user": entry(USER, (CONNECTIONS, 1)),
        "bytes of an address": entry(ADDRESS, (PRODUCE, 1)),
        "address and user": entry([*ADDRESS, *USER], (CONNECTIONS, 1)),
        "empty entity": entry([], (PRODUCE, 1)),
        "unknown type": entry([("color", "~u")], (PRODUCE, 1)),
    }
    for case, wrong in cases.items():
        yield alter(case, version, wrong)
    yield describe("after errors", version, USER)
    for value in (5, None):
        yield alter("address", version, entry(ADDRESS, (CONNECTIONS, value)))
        yield describe("address", version, ADDRESS)
    for entity in ENTITIES:
        yield alter("remove all", version, entry(entity, *((key, None) for key in (PRODUCE, FETCH, TIME, MUTATIONS))))
    yield describe("remove all", version, USER, strict=False)


def edit(case: str, resource: tuple[int, str], key: str, value: str | None, operation: int = SET) -> Step:
    change = {"Name": key, "ConfigOperation": DELETE if value is None else operation, "Value": value}
    body = {"Resources": [{"ResourceType": resource[0], "ResourceName": resource[1], "Configs": [change]}]}
    return Step(case, "IncrementalAlterConfigs", 1, body)


def read(case: str, resource: tuple[int, str], key: str) -> Step:
    asked = {"ResourceType": resource[0], "ResourceName": resource[1], "ConfigurationKeys": [key]}
    return Step(case, "DescribeConfigs", 4, {"Resources": [asked], "IncludeSynonyms": True})


def brokers() -> Iterator[Step]:
    key, broker, cluster = "message.max.bytes", (BROKER, str(BROKER_ID)), (BROKER, "")
    yield create_topic("~a")
    for case, resource, value in (
        ("set for the cluster", cluster, "2000000"),
        ("set for the broker", broker, "3000000"),
        ("unset for the cluster", cluster, None),
        ("unset for the broker", broker, None),
    ):
        yield edit(case, resource, key, value)
        yield from (read(case, broker, key), read(case, cluster, key), read(case, (TOPIC, "~a"), "max.message.bytes"))
    yield edit("invalid value", broker, key, "x")
    yield edit("negative value", broker, key, "-5")
    yield edit("needs a restart", broker, "log.dirs", "/x")
    yield edit("append to a number", broker, key, "1", APPEND)
    yield edit("invalid level", (BROKER_LOGGER, str(BROKER_ID)), "kafka", "LOUD")


def groups() -> Iterator[Step]:
    key, group = "consumer.session.timeout.ms", (GROUP, "~g")
    for case, value in (("set", "50000"), ("invalid value", "x"), ("unset", None)):
        yield edit(case, group, key, value)
        yield read(case, group, key)
    yield edit("unknown setting", group, "color", "red")


def listings() -> Iterator[Step]:
    yield create_topic("~a")
    yield Step("client metrics", "ListConfigResources", 0)
    for case, types in (("topics", [TOPIC]), ("brokers", [BROKER, BROKER_LOGGER]), ("unknown type", [TOPIC, 3])):
        yield Step(case, "ListConfigResources", 1, {"ResourceTypes": types})


def tokens(version: int) -> Iterator[Step]:
    def log_in(case: str, message: str, is_refused: bool = False) -> Iterator[Step]:
        connection = f"sasl {case}"
        yield from (handshake(case, "OAUTHBEARER", connection), token(case, message, connection, version))
        yield from [token(case, "\x01", connection, version)] * is_refused
        yield is_open(case, connection)

    for algorithm in ("RS256", "ES256"):
        yield from log_in(algorithm, f"n,,\x01auth=Bearer {issuer.token(algorithm)}\x01\x01")
    valid = f"auth=Bearer {issuer.token()}\x01"
    yield from log_in("own id", f"n,a=checkout,\x01{valid}\x01")
    yield from log_in("other id", f"n,a=writer,\x01{valid}\x01")
    yield from log_in("extension", f"n,,\x01{valid}a=b\x01\x01")
    yield from log_in("malformed", valid)
    for name, (make, _) in issuer.WRONG.items():
        yield from log_in(name, f"n,,\x01auth=Bearer {make()}\x01\x01", is_refused=True)


def random_steps(rng: random.Random) -> Iterator[Step]:
    for _ in range(10):
        keys = rng.sample([PRODUCE, FETCH, TIME, MUTATIONS], rng.randint(1, 3))
        changes = ((key, rng.choice([None, None, 1, 1000, 2.5, -1])) for key in keys)
        yield alter("random", rng.randint(0, 1), entry(rng.choice(ENTITIES), *changes))
        yield describe("random", rng.randint(0, 1), rng.choice(ENTITIES))


def sequences(rng: random.Random, rounds: int) -> Iterator[Sequence]:
    # Addresses and the brokers' settings have no prefix.
    yield from (Sequence(f"quotas v{version}", [*quotas(version)], alone=True) for version in (0, 1))
    yield Sequence("brokers", [*brokers()], alone=True)
    yield from (Sequence(steps.__name__, [*steps()]) for steps in (groups, listings))
    yield Sequence("tokens", [*tokens(2)])
    yield from (Sequence(f"random {number}", [*random_steps(rng)]) for number in range(rounds))
