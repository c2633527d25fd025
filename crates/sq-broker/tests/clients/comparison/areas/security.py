"""SASL, SCRAM credentials, ACLs, and what ACLs allow. Each run has a user of its own, so that runs share no ACL."""

import base64
import hashlib
import hmac
import itertools
import random
from collections.abc import Callable, Iterator
from dataclasses import replace

from suite.kafka import PASSWORDS

from ..codec import Message
from ..run import Run
from ..steps import Sequence, Step, create_topic, saved, topic_id
from . import _probes
from ._records import at, fetch

Steps = Iterator[Step]
UNKNOWN, ANY = 0, 1
TOPIC, GROUP, CLUSTER, TRANSACTIONAL_ID, DELEGATION_TOKEN, USER = range(2, 8)
MATCH, LITERAL, PREFIXED = 2, 3, 4
DENY, ALLOW = 2, 3
NAMES = "All Read Write Create Delete Alter Describe ClusterAction DescribeConfigs AlterConfigs IdempotentWrite"
OPERATIONS = {name: code for code, name in enumerate(NAMES.split(), 2)}
NAMED = (TOPIC, GROUP, TRANSACTIONAL_ID)
HASHES = {1: "sha256", 2: "sha512"}
MECHANISMS = {1: "SCRAM-SHA-256", 2: "SCRAM-SHA-512"}
# These allow more on Kafka's cluster resource than on sq's, which only `cluster_wide` compares.
CLUSTER_WIDE = ("Delete", "ClusterAction")
SALT, ITERATIONS = b"salt", 4096


def acl(operation: str = "Read", kind: int = TOPIC, name: str = "~a", **fields: object) -> Message:
    resource = {"ResourceType": kind, "ResourceName": "kafka-cluster" if kind == CLUSTER else name}
    entry = {"Principal": "User:~user", "Host": "*", "Operation": OPERATIONS[operation], "PermissionType": ALLOW}
    return resource | entry | fields


def create(case: str, version: int, *acls: Message) -> Step:
    return Step(case, "CreateAcls", version, {"Creations": list(acls)})


def matching(**fields: object) -> Message:
    names = {"ResourceNameFilter": None, "PrincipalFilter": "User:~user", "HostFilter": None}
    return (
        dict.fromkeys(("ResourceTypeFilter", "PatternTypeFilter", "Operation", "PermissionType"), ANY) | names | fields
    )


def delete(case: str, version: int, *filters: Message) -> Step:
    return Step(case, "DeleteAcls", version, {"Filters": list(filters)})


def salted(mechanism: int, password: str = "secret") -> bytes:
    return hashlib.pbkdf2_hmac(HASHES[mechanism], password.encode(), SALT, ITERATIONS)


def credential(name: str = "~user", mechanism: int = 1, **fields: object) -> Message:
    secret = {"Iterations": ITERATIONS, "Salt": SALT, "SaltedPassword": salted(mechanism)}
    return {"Name": name, "Mechanism": mechanism} | secret | fields


def alter(case: str, *upsertions: Message, deletions: tuple[tuple[str, int], ...] = ()) -> Step:
    deleted = [{"Name": name, "Mechanism": mechanism} for name, mechanism in deletions]
    return Step(case, "AlterUserScramCredentials", 0, {"Upsertions": list(upsertions), "Deletions": deleted})


def describe_users(case: str, *names: str) -> Step:
    return Step(case, "DescribeUserScramCredentials", 0, {"Users": [{"Name": name} for name in names]})


def handshake(case: str, mechanism: str, connection: str, version: int = 1) -> Step:
    return Step(case, "SaslHandshake", version, {"Mechanism": mechanism}, connection=connection)


def token(case: str, text: str | Callable[[Run], str], connection: str, version: int = 2) -> Step:
    body = {"AuthBytes": lambda run: run.resolve(text).encode()}
    return Step(case, "SaslAuthenticate", version, body, save="token", connection=connection)


def scram(case: str, connection: str, mechanism: int = 1, password: str = "secret", version: int = 2) -> Steps:
    first = "n=~user,r=nonce"

    def proof(run: Run) -> str:
        challenge = saved("token", "AuthBytes", default=b"")(run).decode()
        unsigned, digest = f"c=biws,{challenge.partition(',')[0]}", HASHES[mechanism]
        key = hmac.digest(salted(mechanism, password), b"Client Key", digest)
        transcript = f"{run.resolve(first)},{challenge},{unsigned}".encode()
        signature = hmac.digest(hashlib.new(digest, key).digest(), transcript, digest)
        return f"{unsigned},p={base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True))).decode()}"

    yield handshake(case, MECHANISMS[mechanism], connection)
    yield token(case, f"n,,{first}", connection, version)
    yield token(case, proof, connection, version)


def is_open(case: str, connection: str) -> Step:
    return Step(case, "Heartbeat", 0, {"GroupId": "~a"}, connection=connection)


def logging_in(version: int) -> Steps:
    yield from (alter("set-up", credential(mechanism=mechanism)) for mechanism in MECHANISMS)
    for mechanism, password in itertools.product(MECHANISMS, ("secret", "wrong")):
        case = f"{MECHANISMS[mechanism]}, password {password}"
        yield from (*scram(case, f"sasl {case}", mechanism, password, version), is_open(case, f"sasl {case}"))
    secret = PASSWORDS["reader"]
    plain = {"right": f"\0reader\0{secret}", "own id": f"reader\0reader\0{secret}", "wrong password": "\0reader\0x"}
    plain |= {"other id": f"writer\0reader\0{secret}", "unknown user": "\0~none\0x", "no password": "\0reader\0"}
    plain |= {"no user": "\0\0x", "two parts": "reader\0x", "four parts": f"\0reader\0{secret}\0", "empty": ""}
    first = {"own id": "n,a=~user,n=~user,r=x", "other id": "n,a=writer,n=~user,r=x", "no nonce": "n,,n=~user,r="}
    first |= {"binding": "p=tls-unique,,n=~user,r=x", "binding offered": "y,,n=~user,r=x", "empty": ""}
    first |= {"extension": "n,,n=~user,r=x,a=b", "token": "n,,n=~user,r=x,tokenauth=true", "escape": "n,,n=a=b,r=x"}
    for name, tokens in (("PLAIN", plain), (MECHANISMS[1], first)):
        for kind, text in tokens.items():
            case, connection = f"{name}, {kind}", f"sasl {name} {kind}"
            yield from (handshake(case, name, connection), token(case, text, connection, version))
            yield from [is_open(case, connection)] * (name == "PLAIN")


def out_of_order() -> Steps:
    login = f"\0reader\0{PASSWORDS['reader']}"
    for version, mechanism in itertools.product((0, 1), ("PLAIN", "plain", "", "GSSAPI")):
        yield handshake(f"mechanism {mechanism}", mechanism, f"sasl {version} {mechanism}", version)
    yield is_open("after an unknown mechanism", "sasl 1 GSSAPI")
    yield is_open("after the handshake", "sasl 1 PLAIN")
    yield is_open("before the handshake", "sasl early")
    yield token("before the handshake", login, "sasl token")
    yield from (handshake(case, "PLAIN", "sasl twice") for case in ("set-up", "second handshake"))
    yield from (handshake("no SASL listener", "PLAIN", "main", version) for version in (0, 1))
    yield from (token("no SASL listener", login, "main", version) for version in (0, 2))
    for case, text in (("same user", login), ("other user", f"\0writer\0{PASSWORDS['writer']}")):
        connection = f"sasl {case}"
        yield from (handshake("set-up", "PLAIN", connection), token("set-up", login, connection))
        yield token("after the login", login, connection)
        yield from (handshake("second login", "PLAIN", connection), token(f"second login, {case}", text, connection))
        yield is_open(f"second login, {case}", connection)


def unknown_scram_user() -> Steps:
    yield from scram("unknown user", "sasl")


def credentials() -> Steps:
    cases = {f"iterations {n}": {"Iterations": n} for n in (-1, 0, 4095, 4096, 16384, 16385)}
    cases |= {f"mechanism {n}": {"Mechanism": n} for n in (0, 3)}
    changes = {case: [credential(f"~{case}") | fields] for case, fields in cases.items()}
    changes |= {
        "empty salt": [credential("~empty salt", Salt=b"")],
        "short password": [credential("~short password", SaltedPassword=b"x")],
        "twice": [credential("~twice")] * 2,
        "both mechanisms": [credential("~both mechanisms", mechanism) for mechanism in HASHES],
        "one of two users": [credential("~one of two users"), credential("~other", Iterations=1)],
        "é,= name": [credential("~é,= name")],
        "control\ncharacter": [credential("~control\ncharacter")],
    }
    for case, upsertions in changes.items():
        yield from (alter(case, *upsertions), describe_users(case, f"~{case}"))
    yield from (alter("nothing"), alter("empty name", credential("")), alter("empty name", deletions=(("", 1),)))
    yield from (alter("first", credential()), alter("second", credential(mechanism=2)))
    yield from (alter("replaced", credential(Iterations=5000)), describe_users("some", "~user", "~none", ""))
    yield describe_users("repeated", "~user", "~user", "~none", "~none")
    yield alter("set and deleted", credential(), deletions=(("~user", 1),))
    for mechanisms in ((0,), (1, 1), (1,), (1,), (2,)):
        yield alter(f"delete {mechanisms}", deletions=tuple(("~user", mechanism) for mechanism in mechanisms))
        yield describe_users("after a deletion", "~user")


def all_users() -> Steps:
    yield alter("set-up", credential())
    yield from (Step("all", "DescribeUserScramCredentials", 0, {"Users": None}), describe_users("all"))


def creating(version: int) -> Steps:
    values: dict[str, tuple[object, ...]] = {
        "ResourceType": (UNKNOWN, ANY, GROUP, CLUSTER, TRANSACTIONAL_ID, DELEGATION_TOKEN, USER, 99),
        "ResourceName": ("", "*", "~not valid"),
        "ResourcePatternType": (UNKNOWN, ANY, MATCH, PREFIXED, 99),
        "Principal": ("", "~user", "User:", ":~user", "user:~user", "Group:~user", "User:~a:b"),
        "Host": ("", "127.0.0.1", "::1", "localhost", "127.0.0.0/8", "010.0.0.0/8"),
        "Operation": (UNKNOWN, ANY, 12, 13, 14, 15, 99),
        "PermissionType": (UNKNOWN, ANY, DENY, 99),
    }
    for name, value in ((name, value) for name, each in values.items() for value in each):
        new, case = acl() | {name: value}, f"{name} {value!r}"
        # The first ACL shows whether an error fails the others.
        yield create(case, version, acl(name="~b"), new)
        yield delete(
            case, version, *(matching(PrincipalFilter=each) for each in {"User:~user": 0, new["Principal"]: 0})
        )
    yield from (create("nothing", version), create("twice", version, acl(), acl()), create("again", version, acl()))
    yield create("prefix of the cluster", version, acl(kind=CLUSTER, ResourcePatternType=PREFIXED))
    yield Step("what was created", "DescribeAcls", version, matching())


def filtering(version: int) -> Steps:
    acls = [acl(), acl("All", Host="127.0.0.1"), acl(PermissionType=DENY), acl(name="~ab"), acl(name="*")]
    acls += [acl(ResourcePatternType=PREFIXED), acl(kind=GROUP), acl(kind=CLUSTER)]
    filters: list[Message] = [
        {"PatternTypeFilter": n, "ResourceNameFilter": name} for n in range(5) for name in (None, "~ab")
    ]
    filters += [{"PatternTypeFilter": MATCH, "ResourceNameFilter": name} for name in ("*", "", "~")]
    filters += [{"ResourceTypeFilter": n} for n in (UNKNOWN, GROUP, USER, 99)] + [{"PatternTypeFilter": 99}]
    filters += [{name: n} for name in ("Operation", "PermissionType") for n in (UNKNOWN, 2, 3, 99)]
    filters += [{"HostFilter": host} for host in ("*", "127.0.0.1", "")] + [{"PrincipalFilter": "~user"}]
    filters += [{"PrincipalFilter": None, "ResourceNameFilter": "~a"}]
    for fields in filters:
        yield create("set-up", version, *acls)
        yield Step(f"filter {fields}", "DescribeAcls", version, matching(**fields))
        yield delete(f"filter {fields}", version, matching(**fields))
    yield from (
        delete("no filters", version),
        delete("overlapping filters", version, matching(Operation=3), matching()),
    )
    yield Step("what is left", "DescribeAcls", version, matching())


def session(*acls: Message) -> Steps:
    yield from (*_probes.set_up(), alter("set-up", credential()), create("set-up", 3, acl(name="~other"), *acls))
    yield from scram("set-up", "sasl")


def limited_session(*acls: Message) -> Steps:
    return session(*acls, *(acl(operation, CLUSTER, PermissionType=DENY) for operation in CLUSTER_WIDE))


def as_user(step: Step) -> Steps:
    yield replace(step, connection="sasl")
    # A denied request without a response closes the connection.
    if step.body.get("Acks") == 0:
        yield from scram("set-up", "sasl")


def access(acls: list[Message], every_version: bool) -> Steps:
    yield from limited_session(*acls)
    probes = _probes.probes("sasl")
    for step in probes if every_version else {(step.api, step.case): step for step in probes}.values():
        yield from as_user(step)
    yield from _probes.effects()
    named = [{"Name": "~a-new", "NumPartitions": 1, "ReplicationFactor": 1}]
    yield from as_user(Step("access: new topic", "CreateTopics", 4, {"Topics": named}))
    by_name = {"TopicNames": ["~a-old"], "TimeoutMs": 30_000}
    yield from (create_topic("~a-old"), *as_user(Step("access: by name", "DeleteTopics", 1, by_name)))
    by_id = [{"TopicId": topic_id(name)} for name in _probes.NAMES]
    yield from as_user(Step("access: by id", "DeleteTopics", 6, {"Topics": by_id, "TimeoutMs": 30_000}))
    yield from as_user(Step("access: existing", "DeleteGroups", 2, {"GroupsNames": _probes.EXISTING}))


def fetch_access() -> Steps:
    yield from session(acl())
    in_session = {"SessionId": saved("session", "SessionId", default=0), "SessionEpoch": 1}
    for version, replica in itertools.product((4, 14, 15, 17), (0, 7, -2)):
        ids = {"ReplicaId": replica, "ReplicaState": {"ReplicaId": replica}}
        yield from as_user(fetch(f"access: replica {replica}", version, at(0), **ids))
    yield from as_user(fetch("access: session with a denied topic", 12, at(0), at(0, 0, "~b"), SessionEpoch=0))
    yield from as_user(replace(fetch("set-up", 12, at(0), SessionEpoch=0), save="session"))
    yield delete("set-up", 3, matching())
    yield from as_user(fetch("access: revoked in a session", 12, **in_session))


def ranges() -> Steps:
    """The client is at 127.0.0.1."""
    hosts = ["127.0.0.0/8", "127.0.0.1/32", "127.0.0.0/31", "127.0.0.2/31", "127.9.9.9/8", "0.0.0.0/0"]
    hosts += ["::/0", "::1/128", "2001:DB8::/32", "::ffff:127.0.0.0/104", "::ffff:7f00:0/8", "::127.0.0.0/104"]
    hosts += ["127.0.0.0/33", "::/129", "127.0.0.0/", "/8", "127/8", "127.0.0.0/-1", "127.0.0.0/255.0.0.0", "*/0"]
    yield from session(acl(name="~b"))
    for host in hosts:
        case = f"range {host}"
        yield create(case, 3, acl(Host=host), acl(name="~b", Host=host, PermissionType=DENY))
        for name in ("~a", "~b"):
            yield from as_user(fetch(f"access: {case}", 12, at(0, 0, name)))
        yield from (Step(case, "DescribeAcls", 3, matching(HostFilter=each)) for each in (host, "127.0.0.1"))
        yield delete(case, 3, matching(HostFilter=host))


def cluster_wide() -> Steps:
    yield from session(*(acl(operation, CLUSTER) for operation in CLUSTER_WIDE))
    apis = ("OffsetForLeaderEpoch", "WriteTxnMarkers", "DeleteTopics")
    steps = [step for step in _probes.probes("sasl") if step.api in apis]
    yield from (replace(step, case="cluster-wide permission") for step in steps)
    yield from as_user(fetch("cluster-wide permission", 12, at(0), ReplicaId=7))
    yield from (create("set-up", 3, acl()), *as_user(fetch("follower", 12, at(0), ReplicaId=7)))


def grants() -> Iterator[tuple[str, list[Message]]]:
    def prefixed(operation: str, kinds: tuple[int, ...] = NAMED, name: str = "~a", **fields: object) -> list[Message]:
        return [acl(operation, kind, name, ResourcePatternType=PREFIXED, **fields) for kind in kinds]

    # Only Kafka has internal topics.
    wildcards = [acl("All", kind, "*") for kind in NAMED] + prefixed("All", (TOPIC,), "__", PermissionType=DENY)
    yield "nothing", []
    yield "a prefix", prefixed("All")
    yield "the cluster", [acl("All", CLUSTER)]
    yield "literal names", [acl("All", kind, name) for kind, name in zip(NAMED, ("~a", "~a", "~b"), strict=True)]
    yield "no topics", prefixed("All", (GROUP, TRANSACTIONAL_ID), "~")
    yield "only transactional ids", prefixed("All", (TRANSACTIONAL_ID,))
    yield "a wildcard and a denial", wildcards + prefixed("All", PermissionType=DENY)
    yield "a denial of Describe", prefixed("All") + prefixed("Describe", PermissionType=DENY)
    yield "by host", prefixed("All", Host="127.0.0.1") + prefixed("All", name="~b", Host="127.0.0.2")
    for operation in list(OPERATIONS)[1:]:
        yield operation, [*prefixed(operation), acl(operation, CLUSTER)]


def mixed(rng: random.Random) -> Steps:
    def any_acl() -> Message:
        operation, kind = rng.choice(["All"] * 3 + list(OPERATIONS)), rng.choice((TOPIC, CLUSTER, *NAMED))
        fields = {"PermissionType": rng.choice((ALLOW, ALLOW, ALLOW, DENY)), "Host": rng.choice(("*", "127.0.0.1"))}
        fields["ResourcePatternType"] = LITERAL if kind == CLUSTER else rng.choice((LITERAL, PREFIXED))
        # Write for every user would let the users of other runs get a producer id.
        if kind != CLUSTER and operation not in ("All", "Write") and rng.random() < 0.3:
            fields["Principal"] = "User:*"
        return acl(operation, kind, rng.choice(("~", "~a", "~b")), **fields)

    yield from limited_session(*(any_acl() for _ in range(12)))
    probes = _probes.probes("sasl")
    for _ in range(rng.randint(20, 60)):
        kinds = {"ResourceTypeFilter": rng.choice((ANY, *NAMED)), "PatternTypeFilter": rng.randint(ANY, PREFIXED)}
        selected = matching(**kinds, ResourceNameFilter=rng.choice(("~", "~a", "~b")))
        match rng.randrange(10):
            case 0:
                yield create("random", rng.randint(1, 3), any_acl(), any_acl())
            case 1:
                yield delete("random", rng.randint(1, 3), selected)
            case 2:
                yield Step("random", "DescribeAcls", rng.randint(1, 3), selected)
            case _:
                yield from as_user(rng.choice(probes))
    yield from _probes.effects()


def sequences(rng: random.Random, rounds: int) -> Iterator[Sequence]:
    for steps, versions in ((logging_in, (0, 2)), (creating, (1, 3)), (filtering, (1, 3))):
        # Some of the principals that `creating` tries have no prefix.
        yield from (Sequence(f"{steps.__name__} v{n}", list(steps(n)), alone=steps is creating) for n in versions)
    for each in (out_of_order, unknown_scram_user, credentials, all_users, fetch_access, ranges, cluster_wide):
        yield Sequence(each.__name__, list(each()))
    for number, (name, acls) in enumerate(grants()):
        yield Sequence(f"access to {name}", list(access(acls, every_version=number < 3)))
    yield from (Sequence(f"random {number}", list(mixed(rng))) for number in range(rounds))
