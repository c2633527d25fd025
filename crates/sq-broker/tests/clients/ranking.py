"""Tests of the console's lists: their order, their width, and the reader's place. `monitoring.py` runs them."""

import re
import shlex
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient
from playwright.sync_api import Locator, Page, expect

from browsing import column, producer, search, send
from suite.checks import TIMEOUT, wait_until
from suite.deployment import Deployment
from suite.web import HTTP, MARKUP, browser, commit, consoles, follow, run, tile

LONG = "payments." + "a_long_name_without_a_break" * 4
# A preview of a record ends in an ellipsis, and the record opens whole.
CLIPPED = """() => [...document.querySelectorAll('nav a, h1, dd, li, .scroll, .list :is(td, th), .records .number, pre')]
    .filter((node) => node.getBoundingClientRect().right > innerWidth || node.scrollWidth > node.clientWidth + 1)
    .map((node) => node.textContent.slice(0, 80))
    .concat(document.documentElement.scrollWidth > innerWidth ? ['the page'] : [])"""


@contextmanager
def traffic(bootstrap: str) -> Iterator[None]:
    """The client `chatty` writes the most records to `y-small`, and `bulk` the most bytes to `z-large`."""
    chatty, bulk = (producer(bootstrap, client_id=name) for name in ("chatty", "bulk"))
    stop = threading.Event()

    def write() -> None:
        while not stop.wait(0.5):
            send(chatty, "y-small", *[{"value": "x"}] * 20)
            send(bulk, "z-large", {"value": bytes(20_000)})

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def set_offsets(admin: AdminClient, offsets: dict[str, int]) -> None:
    for group, offset in offsets.items():
        request = ConsumerGroupTopicPartitions(group, [TopicPartition(LONG, 0, offset)])
        admin.alter_consumer_group_offsets([request])[group].result(TIMEOUT)


def names(page: Page) -> Locator:
    return page.locator("tbody td:first-child")


def sort(page: Page, heading: str, direction: str) -> None:
    page.get_by_role("button", name=heading, exact=True).click()
    expect(page.locator(f"th[aria-sort={direction}]")).to_have_text(heading)


def scroll_y(page: Page) -> int:
    return int(page.evaluate("scrollY"))


def check_busiest(page: Page) -> None:
    findings = page.locator(".findings")
    expect(findings).to_contain_text("Every broker is online, and every partition (53) has all its replicas.")
    expect(findings).to_contain_text("Furthest behind: group-64, by 74 records (no-members).")
    expect(findings).to_contain_text(re.compile(r"Busiest topic: z-large, with [1-9].*Top writer: bulk"))
    follow(page, "bulk")
    expect(page.locator("th[aria-sort]")).to_have_text("Produced")
    expect(page.locator("tbody tr").first).to_contain_text("bulk")
    sort(page, "Client id", "ascending")
    sort(page, "Client id", "descending")
    expect(page.locator("td[data-key='Client id']").last).to_have_text("bulk")
    follow(page, "Topics")
    expect(page.locator("h2")).to_have_text(["All topics"])
    expect(names(page).first).to_have_text(LONG)
    for heading, first in (("Records in", "y-small"), ("Bytes in", "z-large"), ("Size of all replicas", "z-large")):
        sort(page, heading, "descending")
        expect(names(page).first).to_have_text(first)
    sort(page, "Records", "descending")
    expect(names(page).first).to_have_text("y-small")
    expect(page.locator("td[data-key='Records in']").first).to_have_text(re.compile(r"[1-9].*/s"))
    follow(page, "Configuration")
    sort(page, "Setting", "ascending")
    first = names(page).first.inner_text()
    sort(page, "Setting", "descending")
    expect(names(page).last).to_have_text(first)


def check_groups(page: Page, admin: AdminClient) -> None:
    groups = [f"group-{number:02}" for number in range(65)]
    follow(page, "Groups")
    expect(names(page)).to_have_text(groups[:14:-1])
    forward = page.get_by_role("link", name="Next")
    forward.press("Enter")
    expect(names(page)).to_have_text(groups[14::-1])
    expect(forward).to_be_focused()
    sort(page, "Lag", "ascending")
    expect(names(page)).to_have_text(groups[:50])
    link = page.get_by_role("link", name="group-40")
    link.focus()
    for offset, position in ((100, 0), (50, 40)):
        set_offsets(admin, {"group-40": offset})
        expect(names(page).nth(position)).to_have_text("group-40")
        expect(link).to_be_focused()
    link.scroll_into_view_if_needed()
    place = scroll_y(page)
    link.press("Enter")
    expect(tile(page, "Lag")).to_have_text("50")
    expect(page.locator(".findings")).to_contain_text("It has no members")
    expect(page.locator(".findings code")).to_contain_text("sq group delete")
    assert scroll_y(page) == 0 < place
    for come_back in (page.go_back, page.reload):
        come_back()
        expect(names(page)).to_have_text(groups[:50])
        assert scroll_y(page) == place


def check_widths(page: Page, url: str) -> None:
    views = ["", "topics", "groups", "group?name=busy", "transactions", "clients", "quotas", "undo", "config", "acls"]
    views += [f"{view}?name={LONG}" for view in ("topic", "partition", "consumers", "settings", "records")]
    for view in views:
        page.goto(f"{url}/#/{view}")
        page.reload()
        expect(page.locator("main h1")).to_be_visible()
        if view.startswith("records"):
            page.get_by_label("Record 0:99").click()
            page.get_by_role("button", name="Hex").click()
        for width in (390, 700, 970, 1280):
            page.set_viewport_size({"width": width, "height": 800})
            page.evaluate("dispatchEvent(new Event('resize'))")
            assert page.evaluate(CLIPPED) == [], (view, width, page.evaluate(CLIPPED))


def test_ranking(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker:
        [http], bootstrap = consoles(directory / "sq.out"), f"--bootstrap={broker.bootstrap}"
        run(sq, "topic", "create", LONG, "y-small", "z-large", *(f"t{n:02}" for n in range(50)), bootstrap)
        client = producer(broker.bootstrap)
        send(client, LONG, *[{"value": "x" * 300}] * 100)
        send(client, "y-small", *[{"value": "x"}] * 100)
        admin = AdminClient({"bootstrap.servers": broker.bootstrap, "log_level": 0})
        set_offsets(admin, {f"group-{number:02}": 90 - number for number in range(65)})
        with browser(http.url) as page:
            with traffic(broker.bootstrap):
                check_busiest(page)
            check_groups(page, admin)
            run(sq, "quota", "set", f"--client-id={LONG}", "producer_byte_rate=1MiB", bootstrap)
            run(sq, "topic", "trim", LONG, "--before-offset=1", "--yes", bootstrap)
            producer(broker.bootstrap, transactional_id=LONG).init_transactions(TIMEOUT)
            settings = {"bootstrap.servers": broker.bootstrap, "client.id": MARKUP + LONG}
            commit(settings, "busy", **{LONG: 76})
            with closing(Consumer(settings | {"group.id": "busy", "group.protocol": "consumer"})) as consumer:
                consumer.subscribe([LONG])
                wait_until(lambda: http.api("group", name="busy")["members"], "the consumer joins")
                check_widths(page, http.url)


def test_place(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker:
        [http], client = consoles(directory / "sq.out"), producer(broker.bootstrap)
        run(sq, "topic", "create", "orders", "--partitions=2", f"--bootstrap={broker.bootstrap}")
        now_ms = int(time.time()) * 1000
        keys = [f"order-{number}" for number in range(180)]
        records = (
            {"key": key, "value": key, "partition": n % 2, "timestamp": now_ms + n} for n, key in enumerate(keys)
        )
        send(client, "orders", *records)
        with browser(http.url) as page:
            page.goto(f"{http.url}/#/records?name=orders")
            more, value = page.locator("[data-more]"), page.get_by_role("region", name="Value").locator("pre")
            expect(column(page, "Key")).to_have_count(50)
            more.focus()
            for count in (100, 150):
                page.keyboard.press("Enter")
                expect(column(page, "Key")).to_have_count(count)
                expect(more).to_be_focused()
            page.get_by_label("Record 0:30", exact=True).click()
            expect(value).to_have_text("order-60")
            place = scroll_y(page)
            page.evaluate("location.hash = '#/groups'")
            expect(page.locator("main h1")).to_have_text("Groups")
            for come_back in (page.go_back, page.reload):
                come_back()
                expect(value).to_have_text("order-60")
                expect(column(page, "Key")).to_have_text(keys[:29:-1])
                wait_until(lambda: scroll_y(page) == place > 0, "the page is where it was")
            assert "order-" not in page.evaluate("JSON.stringify([sessionStorage, history.state])")
            send(client, "orders", {"key": "late"})
            page.reload()
            expect(page.locator(".note")).to_contain_text("Records have arrived")
            expect(value).to_be_in_viewport()
            more.press("Enter")
            expect(column(page, "Key")).to_have_text(keys[::-1])
            expect(more).to_be_focused()

            search(page, "Key contains", "order-7")
            page.get_by_label("Start at").select_option("Live tail")
            expect(page.get_by_text("Live", exact=True)).to_be_visible()
            toggle = page.get_by_label("Record 1:39")
            toggle.focus()
            send(client, "orders", {"key": "order-7 again"})
            expect(column(page, "Key")).to_have_count(12)
            expect(toggle).to_be_focused()


def test_undo_commands(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker, browser(consoles(directory / "sq.out")[0].url) as page:

        def call(*words: str) -> str:
            return run(sq, *words[:2], f"--bootstrap={broker.bootstrap}", *words[2:])

        def undo(row: Locator) -> None:
            command = row.locator("code").inner_text()
            call(*shlex.split(command)[1:])
            expect(page.get_by_text(command)).to_have_count(0)

        for count in (1, 2):
            send(producer(broker.bootstrap), "orders", *[{"value": str(count)}] * count)
            call("topic", "delete", "orders")
        send(producer(broker.bootstrap), "-trimmed", {"value": "kept"})
        call("topic", "trim", "--before-offset=1", "--yes", "--", "-trimmed")
        follow(page, "Undo")
        expect(names(page)).to_have_text(["-trimmed", "orders", "orders"])
        undo(page.get_by_role("row", name="-trimmed"))
        assert call("consume", "-n1", "--", "-trimmed") == "kept\n"
        # The older one is not the command's default, and the newer one then finds its name in use.
        undo(page.locator("tbody tr").last)
        assert call("consume", "orders") == "1\n"
        expect(page.locator("tbody code")).to_contain_text("--swap")
        undo(page.locator("tbody tr"))
        assert call("consume", "orders") == "2\n2\n"
