#!/usr/bin/env python3
"""Tests TLS, SASL and ACLs with real clients. See README.md."""

import json
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, admin

from suite import lines
from suite.checks import TIMEOUT, expect, wait_until
from suite.clients import ENVIRONMENT, HERE, KINDS, PYTHON
from suite.group import SILENT
from suite.jobs import argument_parser, run_jobs
from suite.process import Client
from suite.secured import (
    ADMIN,
    ADMIN_LOGIN,
    CERTIFICATE_RECIPE,
    LISTENERS,
    PEER_TLS,
    QUICK_START_COMMANDS,
    QUICK_START_CONFIG,
    Secured,
)

MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
COMMANDS = {name: kind.command for name, kind in KINDS.items() if kind.authenticates}
COMMANDS["kafka-python-2.0"] = (str(PYTHON), str(HERE / "clients" / "old_kafkapython_client.py"))
PRODUCERS_ONLY = ("kafkajs", "kafka-python-2.0")
MUTUAL = "--tls-ca ca.pem --tls-cert client.pem --tls-key client.key"


def quick_start(sq: Secured) -> None:
    sq.start(QUICK_START_CONFIG.replace("localhost:9092", sq.address()))
    commands = QUICK_START_COMMANDS.replace("localhost:9092", sq.address())
    expect(sq.shell(commands).splitlines()[-1], "hello")
    # A renewal must lock out neither the administrator nor the clients that trust the CA.
    sq.shell(f"cp ca.pem first-ca.pem\n{CERTIFICATE_RECIPE}openssl verify -CAfile first-ca.pem broker.pem")
    expect(sq.shell(commands).splitlines()[-2:], ["hello", "hello"])


def round_trip(name: str, sq: Secured) -> None:
    """The user has no cluster rights, which must not stop an idempotent producer."""
    sq.start()
    sq.shell(f"""
        echo checkout-secret > checkout.password
        sq user add checkout --password-file checkout.password {ADMIN}
        sq topic create t {ADMIN}
        sq acl add --allow-principal User:checkout --operation write --topic t {ADMIN}
        sq acl add --allow-principal User:checkout --consumer --topic t --group unused {ADMIN}""")
    values = [os.urandom(size).hex().encode() for size in (1, 8192, 100_000, 7)]
    lines.write_file(sq.directory / "records", [lines.Record(1, b"k", value, ()) for value in values])

    def run(name: str, mechanism: str, verb: str, *arguments: str) -> Client:
        path = sq.properties(sq.login("checkout", mechanism=mechanism), java=name == "java")
        environment = ENVIRONMENT | {"SQ_TEST_PROPERTIES": path, "KCAT_CONFIG": path}
        command = [*COMMANDS[name], verb, sq.address(), "t", *arguments]
        with (sq.directory / "records").open() as stdin, Client(mechanism, command, environment, stdin) as client:
            return client.finish(TIMEOUT)

    for mechanism in MECHANISMS:
        expect(len(run(name, mechanism, "produce", "none", "1").acks), len(values))
    values *= len(MECHANISMS)
    reader = run("kcat" if name in PRODUCERS_ONLY else name, "SCRAM-SHA-512", "consume", "start", str(len(values)))
    expect([record.value for _, record in reader.records], values)
    expect([line for line in sq.log().splitlines() if "checkout-secret" in line or "close_notify" in line], [])


def outcome(futures: dict[Any, Any]) -> Any:
    """The only result of an admin call, or the name of its error."""
    (future,) = futures.values()
    try:
        return future.result(TIMEOUT)
    except KafkaException as error:
        return error.args[0].name()


def admin_apis(sq: Secured) -> None:
    sq.start()
    root, sha256 = sq.enter_context(admin.AdminClient(sq.login())), admin.ScramMechanism.SCRAM_SHA_256
    upsert = admin.UserScramCredentialUpsertion("billing", admin.ScramCredentialInfo(sha256, 8192), b"secret")
    expect(outcome(root.alter_user_scram_credentials([upsert])), None)
    (info,) = outcome(root.describe_user_scram_credentials(["billing"])).scram_credential_infos
    expect((info.mechanism, info.iterations), (sha256, 8192))

    billing = sq.enter_context(admin.AdminClient(sq.login("billing", "secret")))
    acl = admin.AclBinding("TOPIC", "billing-", "PREFIXED", "User:billing", "*", "CREATE", "ALLOW")
    matching = admin.AclBindingFilter("TOPIC", "billing-1", "MATCH", None, None, "ANY", "ANY")
    expect(outcome(billing.create_acls([acl])), "CLUSTER_AUTHORIZATION_FAILED")
    expect(outcome(root.create_acls([acl])), None)
    for principal in ("user:billing", "USER:*", " User:billing"):
        deny = admin.AclBinding("TOPIC", "t", "LITERAL", principal, "*", "ALL", "DENY")
        expect(outcome(root.create_acls([deny])), "INVALID_REQUEST")
    expect(root.describe_acls(matching).result(TIMEOUT), [acl])
    expect(outcome(billing.create_topics([admin.NewTopic("billing-1", 1)])), None)
    expect(outcome(billing.create_topics([admin.NewTopic("other", 1)])), "TOPIC_AUTHORIZATION_FAILED")
    expect(outcome(root.delete_acls([matching])), [acl])
    expect(outcome(billing.create_topics([admin.NewTopic("billing-2", 1)])), "TOPIC_AUTHORIZATION_FAILED")

    expect(outcome(root.alter_user_scram_credentials([admin.UserScramCredentialDeletion("billing", sha256)])), None)
    sq.shell(f"sq topic list --command-config {sq.properties(sq.login('billing', 'secret'))}", error="login as")


def sessions(mechanism: str, sq: Secured) -> None:
    """librdkafka and `sq consume` renew their sessions without reconnecting, until the user is deleted."""
    sq.start(sq.config() + "session_lifetime_ms = 3000", log="info,sq_broker::server=debug")
    sq.shell(f"""
        sq user add checkout --password-file admin.password {ADMIN}
        sq topic create t {ADMIN}
        sq acl add --allow-principal User:checkout --producer --consumer --topic t --group g {ADMIN}""")
    errors: list[KafkaError] = []
    settings: dict[str, Any] = sq.login(mechanism=mechanism) | {"sasl.username": "checkout"}
    command = ["./sq", "consume", "t", "--follow", "--command-config", sq.properties(settings)]
    output = sq.enter_context((sq.directory / "follower.out").open("wb"))
    follower = sq.enter_context(subprocess.Popen(command, cwd=sq.directory, stdout=output, stderr=output))
    sq.callback(follower.kill)
    settings |= {"error_cb": errors.append, "logger": SILENT}
    producer = Producer(settings | {"enable.idempotence": True})
    consumer = Consumer(settings | {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False})
    sq.callback(consumer.close)
    consumer.subscribe(["t"])

    def is_renewed_often() -> bool:
        value = os.urandom(8).hex().encode()
        producer.produce("t", value)
        expect(producer.flush(TIMEOUT), 0)
        record = consumer.poll(TIMEOUT)
        expect(record and record.value(), value)
        logins = Counter(re.findall(r"authenticated.*?(127\.0\.0\.1:\d+)", sq.log()))
        # The connections that produce and fetch, and the follower's.
        return sum(count > 3 for count in logins.values()) >= 3

    wait_until(is_renewed_often, "each client has renewed its session three times")
    expect((errors, follower.poll(), "expired" in sq.log()), ([], None, False))

    def is_refused() -> bool:
        consumer.poll(0.1)
        return any(error.name() == "_AUTHENTICATION" for error in errors)

    sq.shell(f"sq user delete checkout {ADMIN}")
    wait_until(is_refused, "the consumer is disconnected and cannot log in")


def cli(sq: Secured) -> None:
    sq.start()
    for mechanism in MECHANISMS:
        sq.shell(f"echo {mechanism} | sq produce t {ADMIN_LOGIN} --sasl-mechanism {mechanism}", "SASL_PLAINTEXT")
    expect(sq.shell(f"sq consume t {MUTUAL}", "MUTUAL").split(), list(MECHANISMS))
    path = sq.properties(sq.login(), java=True)
    for command in ("topic describe t", "topic segments t", "group list", "roll log t", "cluster status", "acl list"):
        sq.shell(f"sq {command} --command-config {path}")
    for listener, flags, error in (
        ("SASL_SSL", "", "this is a TLS listener"),
        ("SASL_SSL", "--tls-ca ca.pem", "--sasl-username"),
        ("SASL_SSL", "--tls-ca client.pem", "trusted CA"),
        ("SASL_SSL", "--tls-ca ca.pem --sasl-username admin", "no password"),
        ("SASL_PLAINTEXT", "--sasl-username admin --sasl-password-file <(echo wrong)", "login as"),
        ("MUTUAL", "--tls-ca ca.pem", "requires a client certificate"),
        ("PLAINTEXT", "--tls-ca ca.pem", "plaintext listener"),
        ("PLAINTEXT", ADMIN_LOGIN, "does not use SASL"),
        ("PLAINTEXT", "", "not authorized for this topic"),
    ):
        sq.shell(f"sq topic describe t {flags}", listener, error)


def kcat_mutual(sq: Secured, certificate: str = "client.pem") -> str:
    return (
        f"kcat -b {sq.address('MUTUAL')} -X security.protocol=SSL -X ssl.ca.location=ca.pem "
        f"-X ssl.certificate.location={certificate} -X ssl.key.location=client.key"
    )


def certificates(sq: Secured) -> None:
    sq.start()
    sq.shell("""
        # From OpenSSL 3.2 on, v1 must be asked for.
        openssl req -new -config /dev/null $(openssl req -help 2>&1 | grep -o -e -x509v1) \
            -key client.key -subj /CN=client -CA ca.pem -CAkey ca.key -out v1.pem
        openssl pkcs12 -export -in client.pem -inkey client.key -passout pass:secret -out store.p12
        openssl pkcs12 -in store.p12 -passin pass:secret -nodes -out store.pem
        openssl pkey -in client.key -aes128 -passout pass:secret -out pkcs8.key
        openssl rsa -in client.key -traditional -aes128 -passout pass:secret -out pkcs1.key""")
    sq.shell(f"{kcat_mutual(sq, 'v1.pem')} -L -m 8")
    for files, error in (
        ("store.pem", ""),
        ("store.p12", "set ssl.keystore.password"),
        ("client.pem --tls-key pkcs8.key", "encrypted"),
        ("client.pem --tls-key pkcs1.key", "encrypted"),
        ("v1.pem --tls-key client.key", ""),
    ):
        sq.shell(f"sq topic list --tls-ca ca.pem --tls-cert {files}", "MUTUAL", error)
    sq.shell("sq config check sq.toml --set tls.key_file=client.key", error="matches no certificate")
    sq.shell("""openssl req -x509 -newkey ed25519 -nodes -subj /CN=new -addext subjectAltName=IP:127.0.0.1 \
        -keyout broker.key -out broker.pem
        cat broker.pem >> ca.pem""")
    wait_until(lambda: sq.log().count("reloaded TLS") >= 2, "both TLS listeners have reloaded")
    sq.shell(f"sq topic list --tls-ca broker.pem {ADMIN_LOGIN}")


def cluster(sq: Secured) -> None:
    join = f"--join {sq.brokers.peer_address(1)}"

    def start(node: int, listeners: tuple[str, ...] = LISTENERS) -> None:
        sq.start(sq.config(node, listeners) + PEER_TLS, node, "--bootstrap-cluster" if node == 1 else join)

    def wait_for_brokers(kcat: str, listener: str, nodes: range) -> None:
        expected = [{"id": node, "name": sq.address(listener, node)} for node in nodes]
        wait_until(lambda: json.loads(sq.shell(f"{kcat} -LJ"))["brokers"] == expected, f"the brokers are {expected}")

    sq.shell("openssl rand -hex 16 > cluster.secret")
    start(1)
    start(2)
    start(3, LISTENERS[:2])
    sq.shell(f"sq serve --listen 127.0.0.1:0 {join}", error="cluster.tls")
    plain = f"kcat -b {sq.address('PLAINTEXT')}"
    wait_for_brokers(kcat_mutual(sq), "MUTUAL", range(1, 4))
    wait_for_brokers(plain, "PLAINTEXT", range(1, 3))
    client = sq.enter_context(admin.AdminClient(sq.login()))
    nodes = client.describe_cluster().result(TIMEOUT).nodes
    expect({f"{node.host}:{node.port}" for node in nodes}, {sq.address(node=node) for node in range(1, 4)})

    values = sorted(os.urandom(100_000).hex() for _ in range(60))
    (sq.directory / "values").write_text("\n".join(values))
    sq.shell(f"""
        sq cluster balance pause {ADMIN}
        sq user add checkout --password-file admin.password {ADMIN}
        sq acl add --allow-principal User:checkout --producer --topic t {ADMIN}
        sq topic create t --partitions 3 --replication-factor 3 --config segment.bytes=1048576 {ADMIN}""")
    sq.brokers.kill(3)
    start(3)
    wait_for_brokers(plain, "PLAINTEXT", range(1, 4))
    checkout = sq.properties(sq.login() | {"sasl.username": "checkout", "enable.idempotence": "true"})
    sq.shell(f"kcat -P -F {checkout} -t t -X sticky.partitioning.linger.ms=0 < values")
    expect(sorted(sq.shell(f"{kcat_mutual(sq)} -o beginning -c {len(values)} -G g t").split()), values)


def main() -> int:
    options = argument_parser(__doc__, jobs=3).parse_args()

    def run(test: Callable[[Secured], None], directory: Path) -> None:
        with Secured(options.sq, directory, standalone=test is not cluster) as sq:
            test(sq)

    tests: dict[str, Callable[[Secured], None]] = {
        "cluster": cluster,
        "quick start": quick_start,
        "admin": admin_apis,
        "cli": cli,
        "certificates": certificates,
        **{f"sessions {name}": partial(sessions, name) for name in MECHANISMS},
        **{f"client {name}": partial(round_trip, name) for name in COMMANDS},
    }
    return run_jobs({name: partial(run, test) for name, test in tests.items()}, options)


if __name__ == "__main__":
    sys.exit(main())
