#!/usr/bin/env python3
"""Tests OAuth, quotas, dynamic settings and reads within a rack with real clients. See README.md."""

import itertools
import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaError, Producer, ThrottleEvent, TopicPartition, admin

from security import expect
from suite import issuer, kafka, maven
from suite.clients import ENVIRONMENT, GO_CLIENT, TOOLS
from suite.cluster import Cluster
from suite.deployment import TIMEOUT, CheckFailed, wait_until
from suite.group import SILENT
from suite.jobs import argument_parser, run_jobs
from suite.process import Client, ClientFailed
from suite.racks import metric, rack_bytes, three_racks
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


def read_all(consumer: Consumer, count: int) -> list[bytes | None]:
    records: list[Any] = []

    def has_all() -> bool:
        records.extend(consumer.consume(count - len(records), 0.1))
        return len(records) == count

    wait_until(has_all, f"{count} records are read")
    return [record.value() for record in records]


def quotas(cluster: Cluster) -> None:
    """Settings and quotas reach every broker, also one that was down. Throttled clients lose nothing."""
    cluster.run("topic", "create", "t", "--partitions=1")
    cluster.kill(3)
    cluster.run("quota", "set", "--client-id=flood", "producer_byte_rate=200kB", "consumer_byte_rate=200kB")
    cluster.run("config", "set", "num.partitions=2")
    cluster.run("config", "set", "num.partitions=5", "--broker=3")
    try:
        cluster.run("config", "unset", "log.retention.ms")
    except CheckFailed as error:
        expect("cannot tell what this would delete: broker 3 is not running" in str(error), True)
    else:
        raise CheckFailed("a retention changed without a check of the broker that is down")
    cluster.start(3)
    cluster.wait_healthy()
    for broker, partitions in ((1, 2), (3, 5)):
        cluster.run("topic", "create", f"by-{broker}", broker=broker)
        expect(len(cluster.partitions(f"by-{broker}")), partitions)

    throttled: list[ThrottleEvent] = []
    settings = {"bootstrap.servers": cluster.bootstrap, "client.id": "flood", "logger": SILENT}
    settings |= {"throttle_cb": throttled.append}
    values = [os.urandom(10_000) for _ in range(80)]
    producer = Producer(settings | {"enable.idempotence": True, "batch.size": 50_000})
    for value in values:
        producer.produce("t", value)
    expect((producer.flush(TIMEOUT), bool(throttled)), (0, True))
    throttled.clear()
    consumer = Consumer(settings | {"group.id": "g"})
    consumer.assign([TopicPartition("t", 0, 0)])
    expect((read_all(consumer, len(values)) == values, bool(throttled)), (True, True))
    consumer.close()
    expect(metric(cluster, 'sq_client_throttled_seconds_total{user="ANONYMOUS",client_id="flood"}') > 1, True)


def racks(cluster: Cluster) -> None:
    """librdkafka reads committed records and Java all of them, while segments roll and each broker is killed."""
    cluster.run("topic", "create", "t", "--partitions=1", "--config=segment.bytes=32768")
    rack = f"RACK{cluster.partitions('t')[0]['leader'] % 3 + 1}"
    settings = {"bootstrap.servers": cluster.bootstrap, "logger": SILENT, "reconnect.backoff.max.ms": 200}
    producer = Producer(settings | {"transactional.id": "p", "connections.max.idle.ms": 3000})
    producer.init_transactions(TIMEOUT)
    consumer = Consumer(settings | {"group.id": "g", "client.rack": rack, "auto.offset.reset": "error"})
    consumer.assign([TopicPartition("t", 0, 0)])
    numbers = itertools.count()

    def write_and_read() -> None:
        for is_commit in (True, False, True) * 3:
            values = [f"{next(numbers):1000}".encode() for _ in range(10)]
            producer.begin_transaction()
            for value in values:
                producer.produce("t", value)
            producer.flush(TIMEOUT)
            (producer.commit_transaction if is_commit else producer.abort_transaction)(TIMEOUT)
            if is_commit:
                expect(read_all(consumer, len(values)), values)

    write_and_read()
    properties = cluster.directory / "client.properties"
    properties.write_text(f"client.rack={rack}\n")
    command = [*maven.JAVA, "-cp", f"{TOOLS}/java/classes:{TOOLS}/java/lib/*", "SqClient", "consume"]
    command += [cluster.bootstrap, "t", "start", "90"]
    with Client("java", command, ENVIRONMENT | {"SQ_TEST_PROPERTIES": str(properties)}) as java:
        expect([int(record.value) for _, record in java.finish(TIMEOUT).records], list(range(90)))
    near, far = rack_bytes(cluster)
    expect((near > 170_000, far), (True, 0))
    for broker in (1, 2, 3):
        cluster.kill(broker)
        write_and_read()
        cluster.start(broker)
        cluster.wait_healthy()
    consumer.close()


def way_back(cluster: Cluster) -> None:
    """kcat's old librdkafka leaves a follower at once when that stops serving it."""
    cluster.run("topic", "create", "t", "--partitions=1")
    rack = f"RACK{cluster.partitions('t')[0]['leader'] % 3 + 1}"
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "logger": SILENT})
    command = ["kcat", "-C", "-b", cluster.bootstrap, "-t", "t", "-o", "beginning", "-c2", f"-Xclient.rack={rack}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as kcat, ExitStack() as stack:
        stack.callback(kcat.kill)
        producer.produce("t", b"near")
        wait_until(lambda: producer.flush(0) == 0 and rack_bytes(cluster)[0] > 0, "a follower has served kcat")
        cluster.run("config", "set", "cluster.rack_local_reads=false")
        # A fetch that is still waiting would get the record.
        time.sleep(2)
        producer.produce("t", b"far")
        expect((producer.flush(TIMEOUT), kcat.communicate(timeout=TIMEOUT)[0]), (0, b"near\nfar\n"))


def main() -> int:
    options = argument_parser(__doc__, jobs=3).parse_args()

    def secured(test: Callable[[str, Secured], None], library: str, directory: Path) -> None:
        with Secured(options.sq, directory) as sq:
            test(library, sq)

    def clustered(test: Callable[[Cluster], None], directory: Path) -> None:
        with three_racks(options.sq, directory, "transaction.log_partitions = 1") as cluster:
            test(cluster)

    # Before the threads start, so that they all get the same keys.
    issuer.key_set()
    tests = {test.__name__: partial(clustered, test) for test in (racks, way_back, quotas)}
    for test, library in itertools.product((tokens, renewal), ("java", "librdkafka", "franz-go")):
        tests[f"{test.__name__} {library}"] = partial(secured, test, library)
    return run_jobs(tests, options)


if __name__ == "__main__":
    sys.exit(main())
