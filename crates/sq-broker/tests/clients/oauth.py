#!/usr/bin/env python3
"""Tests OAuth logins with real clients. See README.md."""

import itertools
import json
import re
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaError, TopicPartition, admin

from suite import issuer, kafka, maven
from suite.checks import TIMEOUT, CheckFailed, expect, wait_until
from suite.clients import ENVIRONMENT, GO_CLIENT, TOOLS
from suite.group import SILENT
from suite.jobs import argument_parser, run_jobs
from suite.process import Client, ClientFailed
from suite.secured import ADMIN, Secured

ALGORITHMS = ("RS256", "RS512", "PS256", "ES256", "ES384")
WRONG = issuer.WRONG | {"super-user": (lambda: issuer.token(sub="CN=client"), "names a super user")}
# Java's client refuses these itself.
NOT_SENT_BY_JAVA = ("no-expiry", "no-subject", "expired", "unsigned")
SHORT_SECONDS = 10
JAVA_OAUTH = "org.apache.kafka.common.security.oauthbearer"


def issue(client_id: str) -> str:
    if client_id in WRONG:
        return WRONG[client_id][0]()
    return issuer.token(seconds=SHORT_SECONDS) if client_id == "short" else issuer.token(client_id)


class OAuthClients:
    """Runs one library against a broker that trusts the issuer. The client's id selects its token."""

    def __init__(self, library: str, sq: Secured) -> None:
        self.library, self.sq = library, sq
        self.url = sq.enter_context(issuer.serve(issue))
        oauth = f'{{ issuer = "{issuer.ISSUER}", audience = "{issuer.AUDIENCE}", jwks_url = "{self.url}/keys" }}'
        sq.start(f"{sq.config()}oauth = {oauth}\n", log="info,sq_broker::server=debug")
        sq.shell(f"sq acl add --allow-principal 'User:*' --operation all --topic '*' --group '*' {ADMIN}")

    def librdkafka(self, client_id: str) -> dict[str, Any]:
        return {
            "bootstrap.servers": self.sq.address(),
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self.sq.directory / "ca.pem"),
            "sasl.mechanism": "OAUTHBEARER",
            "sasl.oauthbearer.method": "oidc",
            "sasl.oauthbearer.token.endpoint.url": f"{self.url}/token",
            "sasl.oauthbearer.client.id": client_id,
            "sasl.oauthbearer.client.secret": "secret",
        }

    def start(self, client_id: str, verb: str, *arguments: str) -> Client:
        if self.library == "franz-go":
            url = f"{self.url}/token".replace("//", f"//{client_id}:secret@")
            command = [str(GO_CLIENT), "franz-go", verb, self.sq.address("SASL_PLAINTEXT"), *arguments]
            return Client(client_id, command, ENVIRONMENT | {"SQ_TEST_TOKEN_URL": url})
        login = f'{JAVA_OAUTH}.OAuthBearerLoginModule required clientId="{client_id}" clientSecret="secret";'
        path = self.sq.properties(
            {
                "security.protocol": "SASL_PLAINTEXT",
                "sasl.mechanism": "OAUTHBEARER",
                "sasl.login.callback.handler.class": f"{JAVA_OAUTH}.OAuthBearerLoginCallbackHandler",
                "sasl.oauthbearer.token.endpoint.url": f"{self.url}/token",
                "sasl.login.refresh.window.factor": "0.5",
                "sasl.jaas.config": login,
            }
        )
        # The broker's class path has the libraries that the client needs for tokens.
        command = [*maven.JAVA, f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={self.url}/token"]
        command += ["-cp", f"{TOOLS}/java/classes:{kafka.class_path()}", "SqClient"]
        command += [verb, self.sq.address("SASL_PLAINTEXT"), *arguments]
        return Client(client_id, command, ENVIRONMENT | {"SQ_TEST_PROPERTIES": path})

    def create_topic(self, client_id: str) -> str:
        """Creates a topic with that name. Returns the client's error, if any."""
        if self.library != "librdkafka":
            with self.start(client_id, "create", client_id, "1") as client:
                try:
                    client.finish(TIMEOUT)
                except ClientFailed as error:
                    return str(error)
                return ""
        errors: list[KafkaError] = []
        with admin.AdminClient(self.librdkafka(client_id) | {"error_cb": errors.append, "logger": SILENT}) as rdkafka:
            (created,) = rdkafka.create_topics([admin.NewTopic(client_id, 1)]).values()
            wait_until(lambda: rdkafka.poll(0) >= 0 and bool(created.done() or errors), "librdkafka has an answer")
        return str(errors or "")


def tokens(library: str, sq: Secured) -> None:
    clients = OAuthClients(library, sq)
    for algorithm in ALGORITHMS:
        expect((algorithm, clients.create_topic(algorithm)), (algorithm, ""))
    for name, (_, reason) in WRONG.items():
        error = clients.create_topic(name)
        # The other clients do not report the broker's reason.
        if not error or (library == "java" and name not in NOT_SENT_BY_JAVA and reason not in error):
            raise CheckFailed(f"the token {name} got: {error or 'a session'}")
    expect([topic["topic"] for topic in json.loads(sq.shell(f"sq topic list --json {ADMIN}"))], sorted(ALGORITHMS))
    expect("eyJ" in sq.log(), False)


def renewal(library: str, sq: Secured) -> None:
    """A consumer outlives several tokens on one connection."""
    clients = OAuthClients(library, sq)
    sq.shell(f"echo first | sq produce t {ADMIN}")
    values: list[bytes | None] = []
    if library == "librdkafka":
        consumer = Consumer(clients.librdkafka("short") | {"group.id": "g", "logger": SILENT})
        sq.callback(consumer.close)
        consumer.assign([TopicPartition("t", 0, 0)])
    else:
        client = sq.enter_context(clients.start("short", "consume", "t", "start", "2"))

    def read() -> list[bytes | None]:
        if library != "librdkafka":
            return [record.value for _, record in client.records]
        values.extend(record.value() for record in consumer.consume(timeout=0.1))
        return values

    def is_renewed() -> bool:
        read()
        logins = Counter(re.findall(r"authenticated.*?(127\.0\.0\.1:\d+).*User:checkout", sq.log()))
        return max(logins.values(), default=0) >= 3

    wait_until(is_renewed, "a connection has logged in three times")
    sq.shell(f"echo second | sq produce t {ADMIN}")
    wait_until(lambda: read() == [b"first", b"second"], "the consumer has both records")


def main() -> int:
    options = argument_parser(__doc__, jobs=3).parse_args()

    def secured(test: Callable[[str, Secured], None], library: str, directory: Path) -> None:
        with Secured(options.sq, directory) as sq:
            test(library, sq)

    # Before the threads start, so that they all get the same keys.
    issuer.key_set()
    cases = itertools.product((tokens, renewal), ("java", "librdkafka", "franz-go"))
    tests = {f"{test.__name__} {library}": partial(secured, test, library) for test, library in cases}
    return run_jobs(tests, options)


if __name__ == "__main__":
    sys.exit(main())
