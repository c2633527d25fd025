"""Tests of the console's records, transactions and topic pages. `monitoring.py` runs them."""

import base64
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from confluent_kafka import Producer
from playwright.sync_api import Locator, Page, expect

from suite import releases
from suite.checks import TIMEOUT, wait_until
from suite.cluster import Cluster
from suite.deployment import Deployment
from suite.web import HTTP, MARKUP, Http, browser, commit, consoles, follow, run, tile

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
START_MS = 1_700_000_000_000
LISTEN = 'http.listen = "127.0.0.1:0"\n'


def producer(bootstrap: str, **settings: Any) -> Producer:
    names = {name.replace("_", "."): value for name, value in settings.items()}
    return Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 0} | names)


def send(client: Producer, topic: str, *records: dict[str, Any]) -> None:
    for record in records:
        client.produce(topic, **({"partition": 0} | record))
    assert client.flush(TIMEOUT) == 0


def values(page: Any) -> list[str]:
    return [base64.b64decode(row["value"]["base64"]).decode() for row in page["rows"]]


def column(page: Page, name: str) -> Locator:
    position = ("Time", "Partition", "Offset", "Key", "Value").index(name) + 1
    return page.locator(f".records > tbody > tr:not(.detail) > td:nth-child({position})")


def search(page: Page, label: str, text: str) -> None:
    page.get_by_label(label).fill(text)
    page.get_by_role("button", name="Search", exact=True).click()


def check_navigation(page: Page) -> None:
    keys = [f"order-{number}" for number in range(100)]
    expect(column(page, "Key")).to_have_text(keys[:49:-1])
    page.get_by_role("button", name="Load more").click()
    expect(column(page, "Key")).to_have_text(keys[::-1])
    expect(page.get_by_role("button", name="Load more")).to_have_count(0)
    page.get_by_label("Start at").select_option("Oldest")
    expect(column(page, "Key")).to_have_text(keys[:50])
    search(page, "Key contains", "er-7")
    expect(column(page, "Key")).to_have_text([keys[7], *keys[70:80]])
    page.go_back()
    expect(page.get_by_label("Key contains")).to_have_value("")
    page.get_by_label("Start at").select_option("Time")
    search(page, "Local time", page.evaluate(f"new Date({START_MS + 95_000}).toLocaleString('sv').replace(' ', 'T')"))
    expect(column(page, "Key")).to_have_text(keys[95:])
    page.get_by_label("Partitions").fill("1")
    page.get_by_label("Start at").select_option("Offset")
    search(page, "First offset", "48")
    expect(column(page, "Key")).to_have_text(keys[97::2])
    search(page, "Partitions", "2")
    expect(page.get_by_text("The topic has no such partition.")).to_be_visible()


def check_contents(page: Page, client: Producer) -> None:
    page.get_by_label("Partitions").fill("")
    page.get_by_label("Start at").select_option("Live tail")
    expect(column(page, "Key")).to_have_count(50)
    send(
        client,
        "orders",
        {"key": MARKUP, "value": '{"id":12345678901234567890,"id":["<b>\\"",{}]}', "headers": [(MARKUP, b"\xff")]},
        {"key": b"\xca\xfe", "value": b"\x00\xffAB"},
        {"key": "gone", "value": None},
        {"value": "é" * 1000 + "end"},
    )
    expect(column(page, "Key")).to_have_count(54)
    assert column(page, "Key").all_text_contents()[:5] == ["null", "gone", "hexca fe", MARKUP, "order-99"]
    assert column(page, "Value").all_text_contents()[:3] == ["é" * 256 + "…", "Tombstone", "hex00 ff 41 42"]
    value = page.get_by_role("region", name="Value")
    page.get_by_label("Record 0:50").click()
    assert value.locator("pre").text_content() == (
        '{\n  "id": 12345678901234567890,\n  "id": [\n    "<b>\\"",\n    {}\n  ]\n}'
    )
    expect(page.get_by_role("region", name="Headers").locator("td")).to_have_text([MARKUP, "hexff"])
    expect(page.locator("main :is(img, b)")).to_have_count(0)
    value.get_by_role("button", name="Hex").click()
    expect(value.locator("pre")).to_contain_text("0000  7b 22 69 64")
    page.get_by_label("Record 0:53").click()
    expect(value.locator("pre")).to_have_text("é" * 1000 + "end")
    search(page, "Key contains", "0xCAFE")
    expect(column(page, "Offset")).to_have_text(["51"])
    page.set_viewport_size({"width": 360, "height": 700})
    assert page.evaluate("document.documentElement.scrollWidth") == 360


def test_records(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker:
        [http] = consoles(directory / "sq.out")
        create = ("topic", "create", "orders", "--partitions=2", "--config=retention.ms=-1")
        run(sq, *create, f"--bootstrap={broker.bootstrap}")
        for index, codec in enumerate(CODECS):
            client = producer(broker.bootstrap, compression_type=codec, linger_ms=1000)
            records = (
                {"key": f"order-{n}", "value": "x" * 200, "partition": n % 2, "timestamp": START_MS + n * 1000}
                for n in range(index * 20, index * 20 + 20)
            )
            send(client, "orders", *records)
        rows = (row for offset in (0, 25) for row in http.search(name="orders", offset=offset)["rows"])
        assert {row["compression"] for row in rows} == set(CODECS)
        for query in ("ranges=0:1", "ranges=0:x:", "offset=-1", "key=" + "k" * 1025):
            assert http.get(f"/api/search?name=orders&{query}")[0] == 400
        send(client, "other", {"value": "x"}, {"value": "y"})
        commit({"bootstrap.servers": broker.bootstrap}, "billing", orders=45, other=0)
        commit({"bootstrap.servers": broker.bootstrap}, "unrelated", other=0)
        with browser(http.url) as page:
            follow(page, "orders")
            expect(page.locator("path.rate")).to_have_count(2)
            follow(page, "Settings")
            expect(page.locator("tbody tr").first).to_contain_text(re.compile(r"retention.ms-1 \(unlimited\)Topic"))
            follow(page, "Consumer groups")
            cells: list[str | re.Pattern[str]] = ["billing", "Empty", "5", re.compile(r"\d"), "no-members", "0", "0"]
            expect(page.locator("tbody td")).to_have_text([*cells, "classic", "Broker 1"])
            follow(page, "Records")
            check_navigation(page)
            check_contents(page, client)


def test_json_search(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker, browser(consoles(directory / "sq.out")[0].url) as page:
        spellings = (
            '{"city":"Zürich"}',
            r'{"city": "Z\u00fcrich"}',
            '{\n "city" : "Z\\u00FCrich"\n}',
            '{"city":"Bern"}',
        )
        records = ({"key": text, "value": text, "headers": {"place": text}} for text in spellings)
        send(producer(broker.bootstrap), "orders", *records)
        follow(page, "orders")
        follow(page, "Records")
        for label in ("Key contains", "Value contains", "Header contains"):
            for text, offsets in (('"city": "Zürich"', "210"), ('"city": "Bern"', "3"), ("ü", "210"), ("Bern", "3")):
                search(page, label, text)
                expect(column(page, "Offset")).to_have_text(list(offsets))
            page.get_by_label(label).fill("")
        expect(page.locator(".note")).to_have_count(0)


def test_records_of_transactions(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, config="compaction.check_interval_ms = 50", flags=(HTTP,)) as broker:
        [http], bootstrap = consoles(directory / "sq.out"), f"--bootstrap={broker.bootstrap}"
        client = producer(broker.bootstrap, transactional_id=MARKUP)
        client.init_transactions(TIMEOUT)
        for value, end in (("kept", client.commit_transaction), ("undone", client.abort_transaction), ("open", None)):
            client.begin_transaction()
            send(client, "prices", {"key": value, "value": value})
            if end:
                end(TIMEOUT)
        with browser(http.url) as page:
            follow(page, "Transactions")
            expect(page.locator("tbody td")).to_contain_text([MARKUP, "Open", "prices (1)"])
            expect(tile(page, "Open")).to_have_text("1")
            follow(page, "prices")
            follow(page, "Records")
            expect(column(page, "Value")).to_have_text(["kept"])
            expect(page.locator(".note")).to_contain_text("An open transaction hides")
            page.get_by_label("Include uncommitted").check()
            labelled = ["Not yet stable open", "Abort marker", "Aborted undone", "Commit marker", "kept"]
            expect(column(page, "Value")).to_have_text(labelled)
        client.commit_transaction(TIMEOUT)
        send(producer(broker.bootstrap), "prices", *({"key": "same", "value": str(n)} for n in range(3000)))
        compact = ("--config=cleanup.policy=compact", "--config=max.compaction.lag.ms=1")
        run(sq, "topic", "alter", "prices", *compact, "--yes", bootstrap)
        wait_until(lambda: values(http.search(name="prices")) == ["2999", "open", "kept"], "the topic is compacted")
        assert values(http.search(name="prices", offset=0)) == ["kept", "open", "2999"]
        assert values(http.search(name="prices", offset=1000)) == ["2999"]


def test_records_in_a_cluster(sq: Path, directory: Path) -> None:
    with closing(Cluster(sq, directory, LISTEN + "topic.segment.bytes = 4096\n")) as cluster:
        ports = {node: consoles(directory / f"broker-{cluster.add()}.out")[0] for node in (1, 2, 3)}
        cluster.wait_healthy()
        cluster.run("topic", "create", "orders", "--partitions=3", "--replication-factor=1")
        client, expected = producer(cluster.bootstrap), [str(n).ljust(500) for n in range(45)]
        for n, value in enumerate(expected):
            send(client, "orders", {"value": value, "partition": n % 3})
        expected.sort()
        for http in ports.values():
            assert sorted(values(http.search(name="orders"))) == expected
            assert sorted(values(http.search(name="orders", time=0))) == expected
            page = http.search(name="orders", value="4", value_format="integer")
            assert sorted(values(page)) == [value for value in expected if "4" in value]
            assert [found["counts"] for found in page["partitions"].values()] == [{"searched": 15, "undecoded": 15}] * 3
            assert all(row["line"]["size"] > 500 for row in http.search(name="orders", last=0, export=0)["rows"])

        def produced(view: str) -> int:
            return sum(step[0] for step in ports[1].api(view, name="orders")["throughput"]["steps"])

        wait_until(lambda: produced("topic") == produced("overview") == 45, "throughput covers every broker")
        leaders = {row["leader"]: row["partition"] for row in ports[1].api("topic", name="orders")["partitions"]}
        cluster.kill(3)
        page = ports[1].search(name="orders")
        assert len(page["rows"]) == 30 and "broker 3" in page["partitions"][str(leaders[3])]["error"]


@contextmanager
def console_beside(released: Path, sq: Path, directory: Path) -> Iterator[Page]:
    """Opens the console of a new broker. A released one leads the topic `orders`, which has one record."""
    with closing(Cluster(released, directory, LISTEN)) as cluster:
        cluster.add()
        cluster.run("topic", "create", "orders")
        send(producer(cluster.bootstrap), "orders", {"key": "order-0"})
        commit({"bootstrap.servers": cluster.bootstrap}, "billing", orders=0)
        cluster.sq = sq
        cluster.add()
        [http] = consoles(directory / "broker-2.out")
        wait_until(lambda: is_online(http), "the new broker knows the topic")
        with browser(http.url) as page:
            yield page


def check_released_leader(binaries: Path, sq: Path, directory: Path) -> None:
    with console_beside(releases.binary(binaries, releases.LATEST), sq, directory) as page:
        for version in (releases.LATEST_VERSION, run(sq, "--version").split()[1]):
            expect(page.get_by_role("cell", name=version, exact=True)).to_be_visible()
        follow(page, "orders")
        follow(page, "Records")
        expect(column(page, "Key")).to_have_text(["order-0"])
        search(page, "Value contains", "absent")
        expect(page.locator("#coverage")).to_contain_text("Searched 1 record")
        expect(page.locator(".note")).to_contain_text("finds JSON only as it is stored")
        follow(page, "Topics")
        expect(page.locator("td[data-key='Bytes in']")).to_have_text("\N{EN DASH}")
        expect(page.get_by_role("status")).to_contain_text("broker 1: an older release")
        follow(page, "Groups")
        expect(page.locator("tbody td")).to_contain_text(["billing", "Empty", "1"])
        # An older broker cannot report the lag of the groups that it coordinates.
        expect(page.get_by_role("status")).to_contain_text("broker 1: an older release")


def is_online(http: Http) -> bool:
    return [topic["health"] for topic in http.api("topics")] == ["online"]
