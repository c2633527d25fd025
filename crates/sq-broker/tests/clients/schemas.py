#!/usr/bin/env python3
"""Checks that sq and confluent-kafka's serializers read each other's records. See README.md."""

import base64
import json
import os
import re
import ssl
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote
from urllib.request import urlopen
from uuid import UUID

from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.serialization import IntegerSerializer, MessageField, SerializationContext

from suite import schema_samples as samples
from suite.checks import TIMEOUT, CheckFailed, expect, wait_until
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
LEDGER = 'syntax = "proto3"; message Charged { int32 n = 1; } message Refunded { int32 n = 1; }'
NOTE = json.dumps({"type": "record", "name": "Note", "fields": [{"name": "text", "type": "string"}]})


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

    def store(self, topic: str, key: bytes, value: bytes, headers: list[Any] | None = None) -> None:
        producer = Producer({"bootstrap.servers": self.cluster.bootstrap})
        producer.produce(topic, value, key, headers=headers or [])
        expect(producer.flush(TIMEOUT), 0)

    def create(self, *topics: str) -> None:
        for topic in topics:
            self.sq("topic", "create", topic, "--partitions=1")

    def stored(self, topic: str) -> list[list[bytes]]:
        lines = self.consume(topic, r"--format=%k{hex}:%v{hex}\n")
        return [[bytes.fromhex(part) for part in line.split(":")] for line in lines]

    def decoded(self, topic: str) -> list[Any]:
        """The lines of `sq consume --json`. The console must export the same, and show their messages and warnings."""
        lines = [json.loads(line) for line in self.consume(topic, CONFIG, "--decode", "--json")]
        console = self.cluster.wait_output(1, r"(?m)^console .*?(http\S+)\n")
        with urlopen(f"{console}/api/search?name={topic}&last=0&offset=0&export=0", timeout=TIMEOUT) as response:
            rows = json.load(response)["rows"]
        expect([json.loads(base64.b64decode(row["line"]["base64"])) for row in rows], lines)
        for row, line in zip(rows, lines, strict=True):
            for name in ("message", "warning"):
                expect(row["value"]["decoded"][name], line.get(f"value_{name}"))
        return lines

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


def framed(number: int, body: bytes) -> bytes:
    return b"\0" + number.to_bytes(4) + body


def identities(scenario: Scenario, registry: MockRegistry) -> None:
    for context, topic, symbols in (("", "us", ["USD", "EUR"]), (":.eu:", "eu", ["EUR", "GBP"])):
        registry.register(f"{context}currency", json.dumps({"type": "enum", "name": "Currency", "symbols": symbols}))
        reference = {"name": "Currency", "subject": "currency", "version": 1}
        key = framed(registry.register(f"{context}{topic}-key", '"Currency"', "AVRO", [reference]), b"\0")
        refund = framed(registry.register(f"{context}{topic}-value", LEDGER, "PROTOBUF"), b"\2\2\x08\1")
        scenario.create(topic)
        scenario.store(topic, key, refund)
        # The mock counts its GUIDs across contexts.
        guid = UUID(int=6 if context else 3).bytes
        scenario.store(
            topic, b"\0", refund[7:], [("__key_schema_id", key[:5]), ("__value_schema_id", b"\1" + guid + b"\2\2")]
        )
        lines = scenario.decoded(topic)
        expect([(line["key"], line["value_message"]) for line in lines], [(symbols[0], "Refunded")] * 2)
        flags = (CONFIG, "--json", f"--key-subject={context}{topic}-key", "--value-schema-id=3")
        text = "\n".join(map(json.dumps, lines))
        scenario.sq("produce", topic, *flags, lines=text)
        expect(scenario.stored(topic)[2:], [[key, refund]] * 2)
        error = scenario.sq("produce", topic, *flags, "--value-message=Charged", lines=text, fails=True)
        expect_in("its message is Refunded, but Charged is selected; to keep its type, leave out", error)


def doubts(scenario: Scenario, registry: MockRegistry) -> None:
    scenario.create("notes", "documents")
    padded = framed(registry.register("notes-value", NOTE), b"\x06caf\0")
    scenario.store("notes", b"k", padded)
    (line,) = scenario.decoded("notes")
    expect(line["value"], {"text": "caf"})
    expect_in("1 byte at the end", line["value_warning"])
    expect_in("pass --json", scenario.sq("consume", "notes", CONFIG, "--decode", fails=True))
    produce = ("produce", "notes", CONFIG, "--json", "--encode")
    scenario.sq(*produce, lines=json.dumps(line))
    expect_in("remove value_bytes", scenario.sq(*produce, lines=json.dumps(line | {"value": {"text": ""}}), fails=True))
    expect_in("already encoded", scenario.sq(*produce, lines=scenario.consume("notes", "--json")[0], fails=True))
    expect(scenario.stored("notes"), [[b"k", padded]] * 2)

    number = registry.register("documents-value", '{"properties": {"id": {"type": "integer"}}}', "JSON")
    flags = ("produce", "documents", CONFIG, "--encode", "--key-subject=documents-value")
    good, bad = '{"id":7}', '{"id":"7"}'
    scenario.sq(*flags, "--json", lines=json.dumps({"key": good, "value": good}))
    expect_in("field id", scenario.sq(*flags, "--json", lines=json.dumps({"value": bad}), fails=True))
    expect_in("field id", scenario.sq(*flags, f"--key={bad}", lines=good, fails=True))
    expect(scenario.stored("documents"), [[framed(number, good.encode())] * 2])


def undecoded(scenario: Scenario, registry: MockRegistry) -> None:
    scenario.create("notes", "copy")
    note = framed(registry.register("notes-value", NOTE), b"\x04hi")
    registry.register("copy-value", NOTE.replace("Note", "Copy"))
    scenario.store("notes", b"k", note)
    registry.down = True
    (line,) = scenario.consume("notes", CONFIG, "--decode", "--json")
    registry.down = False
    produce = ("produce", "copy", CONFIG, "--json")
    expect_in("would keep its schema id 1", scenario.sq(*produce, "--encode", lines=line, fails=True))
    scenario.sq(*produce, "--value-subject=notes-value", lines=line)
    scenario.sq(*produce, lines=line)
    expect(scenario.stored("copy"), [[b"k", note]] * 2)


def memory(scenario: Scenario, _: MockRegistry) -> None:
    cluster = scenario.cluster
    schema = cluster.directory / "tree.proto"
    schema.write_text('syntax = "proto3"; message Tree { int32 n = 1; repeated Tree all = 2; }')
    scenario.create("trees")
    flags = [f"--bootstrap={cluster.bootstrap}", f"--value-schema={schema}", "--compression=zstd"]
    with subprocess.Popen([cluster.sq, "produce", "trees", *flags], stdin=subprocess.PIPE) as process:
        assert process.stdin
        process.stdin.write(b'{"all":[' + b",".join([b'{"n":12}'] * 230_000) + b"]}\n")
        process.stdin.flush()
        wait_until(lambda: scenario.stored("trees"), "the record is written")
        (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    expect(scenario.stored("trees"), [[b"", b"\x12\2\x08\x0c" * 230_000]])
    expect(int(peak_kib) < 150 << 10, True, f"whether a peak of {peak_kib} KiB is within the limit")


def run(test: Callable[[Scenario, MockRegistry], None], sq: Path, directory: Path) -> None:
    subprocess.run(["bash", "-ec", CERTIFICATE_RECIPE], cwd=directory, capture_output=True, check=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=directory / "ca.pem")
    tls.load_cert_chain(directory / "broker.pem", directory / "broker.key")
    tls.verify_mode = ssl.CERT_REQUIRED
    authorization = f"Basic {base64.b64encode(LOGIN.encode()).decode()}"
    names = {"ca": "ca.pem", "certificate": "client.pem", "key": "client.key"}
    paths = {f"ssl.{key}.location": str(directory / name) for key, name in names.items()}
    tls_files = "\n".join(
        f'{key} = "{path}"' for key, path in zip(("ca_file", "cert_file", "key_file"), paths.values(), strict=True)
    )
    with MockRegistry(tls, authorization) as registry, ExitStack() as stack:
        url = registry.url.replace("//", f"//{quote(LOGIN, safe=':')}@")
        config = f'[schema_registry]\nurl = "{url}"\n{tls_files}'
        cluster = stack.enter_context(
            closing(Cluster(sq, directory, config, standalone=True, flags=("--http=127.0.0.1:0",)))
        )
        cluster.form(1)
        (directory / "client.properties").write_text(f"schema.registry.url={registry.url}{PROPERTIES}")
        client = SchemaRegistryClient({"url": registry.url, "basic.auth.user.info": LOGIN, **paths})
        test(Scenario(cluster, client), registry)


def main() -> int:
    options = argument_parser(__doc__, jobs=1).parse_args()
    os.environ["no_proxy"] = "127.0.0.1"
    tests = (serializers, headers, files, failures, identities, doubts, undecoded, memory)
    return run_jobs({test.__name__: partial(run, test, options.sq) for test in tests}, options)


if __name__ == "__main__":
    sys.exit(main())
