#!/usr/bin/env python3
"""Checks that sq and confluent-kafka's serializers read each other's records. See README.md."""

import base64
import json
import os
import ssl
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.serialization import IntegerSerializer, MessageField, SerializationContext

from suite import schema_samples as samples
from suite.checks import TIMEOUT, CheckFailed, expect
from suite.cluster import Cluster
from suite.command import run_sq
from suite.jobs import argument_parser, run_jobs
from suite.schema_registry import MockRegistry
from suite.secured import CERTIFICATE_RECIPE

LOGIN = "reader:hidden/pass"
PROPERTIES = f"""
basic.auth.credentials.source=USER_INFO
basic.auth.user.info={LOGIN}
schema.registry.ssl.ca.location=ca.pem
schema.registry.ssl.certificate.location=client.pem
schema.registry.ssl.key.location=client.key
"""
CONFIG = "--command-config=client.properties"


def expect_in(part: str, text: str) -> None:
    if part not in text or "hidden" in text:
        raise CheckFailed(f"expected {part!r} and no password in {text!r}")


class Scenario:
    def __init__(self, cluster: Cluster, client: SchemaRegistryClient) -> None:
        self.cluster, self.client = cluster, client

    def sq(self, *words: str, lines: str = "", fails: bool = False) -> str:
        """Returns the output, or the error of a command that `fails`."""
        directory, bootstrap = self.cluster.directory, f"--bootstrap={self.cluster.bootstrap}"
        variables = {"XDG_CONFIG_HOME": str(directory)}
        result = run_sq(
            self.cluster.sq, *words, bootstrap, fails=fails, lines=lines, cwd=directory, variables=variables
        )
        expect(result.returncode, int(fails), "the exit code")
        return result.stderr if fails else result.stdout

    def consume(self, topic: str, *flags: str) -> list[str]:
        return self.sq("consume", topic, *flags).splitlines()

    def write(self, topic: str, sample: samples.Sample, count: int = 1) -> None:
        """Creates the topic, and produces with confluent-kafka."""
        self.sq("topic", "create", topic, "--partitions=1")
        headers: list[Any] = []
        value = sample.serializer(sample.value, SerializationContext(topic, MessageField.VALUE, headers))
        producer = Producer({"bootstrap.servers": self.cluster.bootstrap, "enable.idempotence": True})
        for _ in range(count):
            producer.produce(topic, value, IntegerSerializer()(-7), headers=headers)
        expect(producer.flush(TIMEOUT), 0)

    def both_ways(self, topic: str, sample: samples.Sample) -> None:
        self.write(topic, sample)
        (line,) = self.consume(topic, CONFIG, "--decode", "--key-type=int32", "--json")
        record = json.loads(line)
        expect((record.get("value_error"), record["key"], record["value"]), (None, -7, sample.shown))
        produce = ("produce", topic, CONFIG, "--encode", *sample.flags)
        self.sq(*produce, "--key-type=int32", "--json", lines=line)
        expect_in(
            "field customer.name",
            self.sq(*produce, lines=json.dumps(sample.shown | {"customer": {"name": 1}}), fails=True),
        )
        _, copy = self.consume(topic, r"--format=%k{hex} %v{hex}\n")
        key, value = map(bytes.fromhex, copy.split())
        expect(key, IntegerSerializer()(-7))
        expect(sample.deserializer(value, SerializationContext(topic, MessageField.VALUE)), sample.value)


def serializers(scenario: Scenario, _: MockRegistry) -> None:
    for build in samples.ALL:
        scenario.both_ways(build.__name__, build(scenario.client, {}))


def headers(scenario: Scenario, registry: MockRegistry) -> None:
    for build in samples.ALL:
        topic, sample = build.__name__, build(scenario.client, {"schema.id.serializer": header_schema_id_serializer})
        scenario.write(topic, sample)
        expect(json.loads(*scenario.consume(topic, CONFIG, "--decode")), sample.shown)
    expect(sum("/guids/" in path for path in registry.requests), len(samples.ALL))


def files(scenario: Scenario, _: MockRegistry) -> None:
    for name, text in samples.FILES.items():
        (scenario.cluster.directory / name).write_text(text)
    for name, build in (("order.avsc", samples.avro), ("order.proto", samples.protobuf)):
        sample = build(scenario.client, {})
        flags = (f"--value-schema={name}", *sample.flags)
        scenario.write(name, sample)
        scenario.sq("produce", name, *flags, lines=json.dumps(sample.shown))
        expect([json.loads(line) for line in scenario.consume(name, *flags)], [sample.shown] * 2)


def failures(scenario: Scenario, registry: MockRegistry) -> None:
    scenario.write("orders", samples.avro(scenario.client, {}), count=100)
    stored = [json.loads(line)["value"] for line in scenario.consume("orders", "--json")]

    def expect_bytes(reason: str, *flags: str) -> None:
        records = [json.loads(line) for line in scenario.consume("orders", "--decode", "--json", *flags)]
        expect([record["value"] for record in records], stored)
        for record in records:
            expect_in(reason, record["value_error"])

    wrong_login = f"--schema-registry={registry.url.replace('//', '//reader:hidden@')}"
    expect_bytes("needs a valid login", CONFIG, wrong_login)
    expect_bytes("certificate", wrong_login, "--schema-registry-ca=client.pem")
    expect_bytes("is unavailable", wrong_login, "--schema-registry-ca=ca.pem")
    registry.down = True
    expect_bytes("503", CONFIG)
    expect_in("503", scenario.sq("produce", "orders", CONFIG, "--encode", lines="{}", fails=True))


def run(test: Callable[[Scenario, MockRegistry], None], sq: Path, directory: Path) -> None:
    subprocess.run(["bash", "-ec", CERTIFICATE_RECIPE], cwd=directory, capture_output=True, check=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=directory / "ca.pem")
    tls.load_cert_chain(directory / "broker.pem", directory / "broker.key")
    tls.verify_mode = ssl.CERT_REQUIRED
    authorization = f"Basic {base64.b64encode(LOGIN.encode()).decode()}"
    with MockRegistry(tls, authorization) as registry, closing(Cluster(sq, directory, standalone=True)) as cluster:
        cluster.form(1)
        (directory / "client.properties").write_text(f"schema.registry.url={registry.url}{PROPERTIES}")
        names = {"ca": "ca.pem", "certificate": "client.pem", "key": "client.key"}
        paths = {f"ssl.{key}.location": str(directory / name) for key, name in names.items()}
        client = SchemaRegistryClient({"url": registry.url, "basic.auth.user.info": LOGIN, **paths})
        test(Scenario(cluster, client), registry)


def main() -> int:
    options = argument_parser(__doc__, jobs=1).parse_args()
    os.environ["no_proxy"] = "127.0.0.1"
    tests = (serializers, headers, files, failures)
    return run_jobs({test.__name__: partial(run, test, options.sq) for test in tests}, options)


if __name__ == "__main__":
    sys.exit(main())
