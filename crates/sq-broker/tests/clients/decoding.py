"""Tests of decoding, searching, exporting and linking to records in the console. `monitoring.py` runs them."""

import base64
import json
import socket
import ssl
import subprocess
from pathlib import Path
from typing import Any

from playwright.sync_api import Page, expect

from browsing import column, producer, search, send
from suite.checks import TIMEOUT, wait_until
from suite.deployment import Deployment
from suite.schema_registry import MockRegistry
from suite.secured import CERTIFICATE_RECIPE
from suite.web import HTTP, MARKUP, Http, browser, consoles, follow, run

LARGEST = 2**63 - 1
FIELDS = [{"name": "id", "type": "long"}, {"name": "note", "type": "string"}]
AVRO = json.dumps({"type": "record", "name": "Order", "fields": FIELDS})
PROTOBUF = 'syntax = "proto3"; message Order { int64 id = 1; string note = 2; }'
# Browsers have no navigator.clipboard on plain HTTP, except on loopback.
HIDE_CLIPBOARD = "() => { window.clipboard = navigator.clipboard; delete Navigator.prototype.clipboard }"
NAVIGATE_DURING_A_REFRESH = """(url) => {
    const original = window.fetch
    window.fetch = (...request) => {
        window.fetch = original
        history.pushState(null, '', url)
        return original(...request)
    }
}"""


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def framed(schema_id: int, body: bytes) -> bytes:
    return b"\0" + schema_id.to_bytes(4) + body


def avro_order(schema_id: int, number: int, note: str) -> bytes:
    return framed(schema_id, varint(number * 2) + varint(len(note.encode()) * 2) + note.encode())


def parse_lines(text: str) -> list[Any]:
    return [json.loads(line) for line in text.split("\n")[:-1]]


def downloaded(page: Page, button: str) -> str:
    with page.expect_download() as download:
        page.get_by_role("button", name=button, exact=True).click()
    return Path(download.value.path()).read_text()


def copied(page: Page, part: str) -> str:
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.get_by_role("button", name=f"Copy {part}").click()
    expect(page.get_by_text(f"Copied the {part}.")).to_be_visible()
    return str(page.evaluate("(navigator.clipboard ?? window.clipboard).readText()"))


def open_records(page: Page, http: Http, topic: str) -> None:
    page.goto(f"{http.url}/#/records?name={topic}&from=oldest")


def check_searches(page: Page) -> None:
    for label, text, offsets in (
        ("Value contains", str(LARGEST), ["0", "1", "2"]),
        ("Value contains", '"id": 7,', ["3"]),
        ("Value contains", MARKUP, ["0", "2"]),
        ("Value contains", 'the end"}', ["3"]),
        ("Header contains", "trace=t4", ["4"]),
        ("Key contains", str(LARGEST - 1), ["1"]),
    ):
        search(page, label, text)
        expect(column(page, "Offset")).to_have_text(offsets)
        expect(page.locator("#coverage")).to_contain_text("Searched 6 records and reached the newest.")
        if label == "Value contains":
            expect(page.locator(".note")).to_contain_text("2 records could not be decoded, so the search may miss")
        page.get_by_label(label).fill("")


def test_decoded_records(sq: Path, directory: Path) -> None:
    with MockRegistry() as registry:
        avro = registry.register("avro", AVRO, "AVRO")
        order = {"id": LARGEST, "note": MARKUP}
        values = [
            avro_order(avro, LARGEST, MARKUP),
            framed(registry.register("protobuf", PROTOBUF, "PROTOBUF"), b"\0\x08" + varint(LARGEST) + b"\x12\x02hi"),
            framed(
                registry.register("json", '{"type": "object"}', "JSON"), json.dumps(order, ensure_ascii=False).encode()
            ),
            avro_order(avro, 7, "\u202e" + "x" * 100_000 + "the end"),
            framed(avro, b"\x02\x7e"),
            framed(404, b"\x02"),
        ]
        with Deployment(sq, directory, config=f'schema_registry.url = "{registry.url}"', flags=(HTTP,)) as broker:
            [http] = consoles(directory / "sq.out")
            records = (
                {"key": (LARGEST - n).to_bytes(8), "value": value, "headers": {"trace": f"t{n}"}}
                for n, value in enumerate(values)
            )
            send(producer(broker.bootstrap), "orders", *records)
            with browser(http.url) as page:
                open_records(page, http, "orders")
                tags = ["Avro", "Protobuf", "JSON Schema", "Avro", "not decoded", "not decoded"]
                expect(column(page, "Value").locator(".tag:first-child")).to_have_text(tags)
                expect(column(page, "Value").nth(3)).to_contain_text(r'"\u202exxx')
                page.get_by_label("Read keys as").select_option("Integers")
                expect(column(page, "Key")).to_have_text([f"int64{LARGEST - n}" for n in range(6)])
                value = page.get_by_role("region", name="Value")
                page.get_by_label("Record 0:0").click()
                assert value.locator("pre").text_content() == json.dumps(order, indent=2, ensure_ascii=False)
                assert json.loads(copied(page, "value")) == order
                expect(page.locator("main img")).to_have_count(0)
                page.get_by_label("Record 0:5").click()
                expect(value.get_by_text("Not decoded: ")).to_contain_text("404")
                expect(value.locator("pre")).to_contain_text("00 00 00 01 94 02")
                flags = (f"--bootstrap={broker.bootstrap}", f"--schema-registry={registry.url}", "--key-type=int64")
                lines = parse_lines(downloaded(page, "Download decoded"))
                assert lines == parse_lines(run(sq, "consume", "orders", "--json", *flags))
                assert (lines[0]["key"], lines[0]["value"]) == (LARGEST, order)
                check_searches(page)


def check_reason(http: Http, expected: str) -> None:
    page = http.search(name="orders")
    value = page["rows"][0]["value"]
    assert base64.b64decode(value["base64"]).endswith(b"hi") and expected in value["decode_error"], value
    assert page["partitions"]["0"]["counts"] == {"searched": 1, "undecoded": 1}
    assert "hunter" not in json.dumps(page) + http.body("/api/config")


def test_registry_failures(sq: Path, directory: Path) -> None:
    subprocess.run(["bash", "-ec", CERTIFICATE_RECIPE], cwd=directory, check=True, capture_output=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=directory / "ca.pem")
    tls.load_cert_chain(directory / "broker.pem", directory / "broker.key")
    tls.verify_mode = ssl.CERT_REQUIRED
    login = f"Basic {base64.b64encode(b'sq:hunter2').decode()}"
    files = {"password": "registry.password", "ca": "ca.pem", "cert": "client.pem", "key": "client.key"}

    def start(*lines: str) -> Deployment:
        return Deployment(sq, directory, config="\n".join(("[schema_registry]", *lines)), flags=(HTTP,))

    def console() -> Http:
        http = consoles(directory / "sq.out")[-1]
        wait_until(lambda: http.get("/readyz")[0] == 200, "the broker is ready")
        return http

    with MockRegistry(tls=tls, authorization=login) as registry, socket.create_server(("127.0.0.1", 0)) as silent:
        with start() as broker:
            send(
                producer(broker.bootstrap),
                "orders",
                {"value": avro_order(registry.register("a", AVRO, "AVRO"), 1, "hi")},
            )
            check_reason(console(), "on broker 1, schema_registry.url is not set")
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with start(f'url = "http://sq:hunter2@{address}/a,http://sq:hunter2@{address}/b"'):
            check_reason(console(), "registry")
        paths = (f'{key}_file = "{directory / name}"' for key, name in files.items())
        settings = (f'url = "{registry.url}"', 'user = "sq"', *paths)
        with start(*settings):
            check_reason(console(), "the password file does not exist")
            (directory / "registry.password").write_text("hunter3\n")
            check_reason(console(), "401")
        (directory / "registry.password").write_text("hunter2\n")
        registry.down = True
        with start(*settings):
            http = console()
            check_reason(http, "registry")
            registry.down = False
            wait_until(lambda: http.search(name="orders", value='"id":1')["rows"], "the record is decoded")
    log = (directory / "sq.log").read_text()
    assert "the console cannot decode records" in log and "hunter" not in log


def test_hanging_registry(sq: Path, directory: Path) -> None:
    with MockRegistry() as registry:
        registry.answers.clear()
        with Deployment(sq, directory, config=f'schema_registry.url = "{registry.url}"', flags=(HTTP,)) as broker:
            [http], client = consoles(directory / "sq.out"), producer(broker.bootstrap)
            send(client, "orders", {"value": avro_order(registry.register("a", AVRO, "AVRO"), 1, "hi")})
            send(client, "plain", {"value": "text"})
            with browser(http.url) as page:
                open_records(page, http, "orders")
                wait_until(lambda: page.title() and registry.requests, "the search waits for the registry")
                open_records(page, http, "plain")
                expect(column(page, "Value")).to_have_text(["text"])
                page.go_back()
                expect(column(page, "Value")).to_contain_text(["not decoded"])
                expect(page.locator(".note")).to_contain_text(["registry"])
                registry.answers.set()
                wait_until(lambda: http.search(name="orders", value='"id":1')["rows"], "the record is decoded")
                page.get_by_role("button", name="Search", exact=True).click()
                expect(column(page, "Value")).to_have_text(['Avro{"id":1,"note":"hi"}'])


def test_exported_records(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, config="topic.max.message.bytes = 8000000", flags=(HTTP,)) as broker:
        [http], bootstrap = consoles(directory / "sq.out"), f"--bootstrap={broker.bootstrap}"
        for topic in ("orders", "copy"):
            run(sq, "topic", "create", topic, "--partitions=2", bootstrap)
        send(
            producer(broker.bootstrap, message_max_bytes=8_000_000),
            "orders",
            {"key": MARKUP, "value": "a\r\nb\u2028", "headers": [("h", b"\xff" * 5000), *[("n", None)] * 150]},
            {"key": b"", "value": bytes(range(256)) * 7000},
            {"key": b"\0", "value": None},
            *({"value": f"small {n}", "partition": 1} for n in range(60)),
        )

        def consume(topic: str) -> list[Any]:
            lines = parse_lines(run(sq, "consume", topic, "--json", bootstrap))
            return sorted(lines, key=lambda line: (line["partition"], line["offset"]))

        stored = consume("orders")
        assert http.get("/api/search?name=orders&export=0")[0] == 400
        with browser(http.url) as page:
            open_records(page, http, "orders")
            page.get_by_role("button", name="Load more").click()
            expect(column(page, "Offset")).to_have_count(63)
            text = downloaded(page, "Download")
            subprocess.run(
                [sq, "produce", "copy", "--json", bootstrap], input=text.encode(), check=True, timeout=TIMEOUT
            )
            assert parse_lines(text) == stored == consume("copy")
            page.evaluate(HIDE_CLIPBOARD)
            page.get_by_label("Record 0:0").click()
            assert parse_lines(copied(page, "record")) == stored[:1]
            assert copied(page, "value") == stored[0]["value"]
            page.get_by_label("Record 0:1").click()
            expect(page.get_by_role("button", name="Copy value")).to_be_disabled()
            assert parse_lines(copied(page, "record")) == stored[1:2]
            search(page, "Value contains", "small")
            expect(page.locator("#coverage")).to_contain_text("Searched 53 records. Not searched: 10 offsets.")
            page.get_by_role("button", name="Load more").click()
            expect(page.locator("#coverage")).to_contain_text("Searched 63 records and reached the newest.")
            search(page, "Value contains", "small 5")
            expect(column(page, "Offset")).to_have_count(11)
            assert parse_lines(downloaded(page, "Download")) == [stored[8], *stored[53:]]
            run(sq, "topic", "trim", "orders", "--partition=1", "--before-offset=6", "--yes", bootstrap)
            page.get_by_role("button", name="Download").click()
            expect(page.get_by_text("Nothing was downloaded.")).to_contain_text("offset 5 of partition 1 is gone")


def test_linked_records(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, config="topic.retention.ms = -1", flags=(HTTP,)) as broker:
        [http], bootstrap = consoles(directory / "sq.out"), f"--bootstrap={broker.bootstrap}"
        records = [{"value": value, "timestamp": 1000} for value in ("first", "second", "third")]
        send(producer(broker.bootstrap), "orders", *records)
        with browser(http.url) as page:

            def check_refused(url: str, reason: str) -> None:
                page.goto(url)
                page.reload()
                expect(page.locator(".record")).to_contain_text(reason)
                expect(page.locator("pre")).to_have_count(0)

            open_records(page, http, "orders")
            page.get_by_label("Record 0:1").click()
            link = copied(page, "link")
            page.evaluate(NAVIGATE_DURING_A_REFRESH, link)
            expect(page.locator(".linked pre")).to_have_text("second")
            page.reload()
            expect(page.locator("pre")).to_have_text("second")
            assert [line["value"] for line in parse_lines(downloaded(page, "Download"))] == ["second"]
            follow(page, "Browse from here")
            expect(column(page, "Value")).to_have_text(["second", "third"])
            check_refused(link.replace("=0%3A1", "=0%3A2"), "Another one has its offset now.")
            check_refused(link.replace("=0%3A1", "=0%3A3"), "The partition ends before its offset.")
            check_refused(link.rsplit("%3A", 1)[0], "The link is incomplete.")
            run(sq, "topic", "trim", "orders", "--partition=0", "--before-offset=2", "--yes", bootstrap)
            check_refused(link, "It has been deleted or compacted.")
            run(sq, "topic", "delete", "orders", "--yes", bootstrap)
            run(sq, "topic", "create", "orders", bootstrap)
            send(producer(broker.bootstrap), "orders", *records)
            check_refused(link, "Its topic was deleted")
