"""Tests that the console shows nothing old as new, and nothing unknown as missing. `monitoring.py` runs them."""

import json
from pathlib import Path

from playwright.sync_api import Page, Route, expect

from browsing import column, producer, search, send
from suite.checks import TIMEOUT, wait_until
from suite.deployment import Deployment
from suite.racks import three_racks
from suite.web import HTTP, Http, browser, commit, consoles, follow, run, tile

HUGE = "9" * 30


def is_back(http: Http, lost: int) -> bool:
    """Whether the group `billing` has a coordinator again. Until then, each answer must name a broker."""
    for view in ("groups", "group"):
        body = json.loads(http.body(f"/api/{view}?name=billing"))
        if not body["data"]:
            assert body["absent_coordinators"] or not body["has_controller"], body
            return False
    return body["data"]["summary"]["coordinator"] not in {lost, None}


def expect_old(page: Page, is_old: bool = True) -> None:
    label = "getComputedStyle(document.querySelector('main h2'), '::after').content"
    wait_until(lambda: ("old" in page.evaluate(label)) == is_old, "the figures are marked rightly")


def knows_consoles(page: Page) -> bool:
    with page.expect_response("**/api/consoles?*") as response:
        page.reload()
    return len(response.value.json()["data"]) == 3


def test_outages(sq: Path, directory: Path) -> None:
    with three_racks(sq, directory) as cluster:
        ports = {node: consoles(directory / f"broker-{node}.out")[0] for node in cluster.live}
        send(producer(cluster.bootstrap), "orders", {"value": "x"})
        commit({"bootstrap.servers": cluster.bootstrap}, "billing", orders=0)
        producer(cluster.bootstrap, transactional_id="payments").init_transactions(TIMEOUT)
        wait_until(lambda: is_back(ports[1], 0), "broker 1 knows the group")
        wait_until(lambda: ports[1].get("/api/group?name=missing")[0] == 404, "a missing group is not found")
        first = ports[1].api("group", name="billing")["summary"]["coordinator"]
        others = [node for node in cluster.live if node != first]
        with browser(ports[first].url, *(ports[node].url for node in others)) as page:
            notice = page.get_by_role("status")
            expect(tile(page, "Brokers online")).to_have_text("3 of 3")
            expect_old(page, is_old=False)
            wait_until(lambda: knows_consoles(page), "the page knows every console")
            cluster.kill(first)
            wait_until(lambda: all(is_back(ports[node], first) for node in others), "the group has a coordinator")
            second = ports[others[0]].api("group", name="billing")["summary"]["coordinator"]
            [last] = set(others) - {second}
            expect(notice).to_contain_text("The broker does not answer. The figures are from")
            expect_old(page)
            follow(page, "Topics")
            expect(page.locator("main")).to_have_text("This page has not loaded.")
            follow(page, f"Broker {last}")
            expect(page.locator("#identity")).to_contain_text(f"broker {last}")
            expect(page.locator("main h1")).to_have_text("Topics")
            follow(page, "Overview")
            expect(page.locator(".findings")).to_contain_text(f"Broker {first} is down.")
            expect(page.locator(".findings")).to_contain_text("Under-replicated: 1 partition, as in orders.")

            cluster.kill(second)
            who = f"Broker {last} cannot reach a controller. No answer from brokers {min(first, second)}, {max(first, second)}."
            expect(page.locator(".findings")).to_contain_text(who)
            for view in ("groups", "consumers?name=orders", "transactions?filter=other"):
                page.goto(f"{ports[last].url}/#/{view}")
                page.reload()
                expect(page.locator(".empty")).to_have_text(f"Unknown. {who}")
            page.goto(f"{ports[last].url}/#/group?name=billing")
            expect(page.locator(".empty")).to_have_text(f"{who} It is unknown whether billing exists.")
            page.goto(f"{ports[last].url}/#/config?name={first}")
            expect(page.locator(".empty")).to_have_text(f"No answer from broker {first}.")


def hold(page: Page, pattern: str) -> Route:
    """Returns the next such request, which waits until it is continued."""
    held: list[Route] = []
    page.route(pattern, lambda route: held.append(route), times=1)
    wait_until(lambda: page.title() and held, f"the page requests {pattern}")
    return held[0]


def test_pause(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker, browser(consoles(directory / "sq.out")[0].url) as page:
        client, pause, notice = producer(broker.bootstrap), page.locator("#pause"), page.get_by_role("status")

        def pause_before(request: Route) -> None:
            pause.click()
            expect(notice).to_contain_text("Paused. The figures are from")
            request.fulfill(response=request.fetch())
            # The page handles that response before these.
            page.evaluate("fetch('healthz').then(() => fetch('healthz'))")

        send(client, "orders", {"key": "first"})
        follow(page, "orders")
        follow(page, "Records")
        page.get_by_label("Start at").select_option("Live tail")
        badge = page.locator("h2 .badge")
        expect(badge).to_have_text("Live")
        request = hold(page, "**/api/search?*")
        send(client, "orders", {"key": "second"})
        pause_before(request)
        assert (badge.inner_text(), column(page, "Key").all_inner_texts()) == ("Paused", ["first"])
        pause.click()
        expect(column(page, "Key")).to_have_text(["second", "first"])
        pause.click()
        follow(page, "Overview")
        expect(tile(page, "Topics")).to_have_text("1")
        send(client, "other", {"key": "x"})
        expect(tile(page, "Topics")).to_have_text("2")
        expect(pause).to_have_text("Pause")
        request = hold(page, "**/api/overview?*")
        send(client, "third", {"key": "x"})
        pause_before(request)
        assert tile(page, "Topics").inner_text() == "2"
        page.go_back()
        expect(badge).to_have_text("Live")
        broker.kill()
        expect(badge).to_have_text("Interrupted")
        expect_old(page)


def test_changed_records(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker, browser(consoles(directory / "sq.out")[0].url) as page:
        client, bootstrap, note = producer(broker.bootstrap), f"--bootstrap={broker.bootstrap}", page.locator(".note")
        send(client, "orders", {"key": "a"})
        follow(page, "orders")
        follow(page, "Records")
        expect(column(page, "Key")).to_have_text(["a"])
        send(client, "orders", {"key": "b"})
        follow(page, "Records")
        expect(column(page, "Key")).to_have_text(["b", "a"])
        send(client, "orders", {"key": "c"})
        expect(note).to_contain_text("Records have arrived since this search.")
        note.get_by_role("button").click()
        expect(column(page, "Key")).to_have_text(["c", "b", "a"])
        expect(note).to_have_count(0)
        run(sq, "topic", "trim", "orders", "--before-offset=1", "--yes", bootstrap)
        expect(note).to_contain_text("Some of these records have been deleted.")
        # The page must not see the topic missing in between.
        page.get_by_role("button", name="Pause").click()
        run(sq, "topic", "delete", "orders", bootstrap)
        send(producer(broker.bootstrap), "orders", {"key": "new"})
        page.get_by_role("button", name="Resume").click()
        expect(column(page, "Key")).to_have_text(["new"])
        expect(note).to_contain_text("The topic was deleted")


def a_minute_later(route: Route) -> None:
    body = route.fetch().json()
    latency = body["data"]["timeline"]["latency"]
    latency.update(now_us=latency["now_us"] + 61_000_000, buckets=[])
    route.fulfill(json=body)


def test_messages(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, config="topic.segment.bytes = 4096", flags=(HTTP,)) as broker:
        [http], client = consoles(directory / "sq.out"), producer(broker.bootstrap)
        for _ in range(7):
            send(client, "orders", {"value": bytes(1000)})
        with browser(http.url) as page:
            page.goto(f"{http.url}/#/records?name=orders&from=offset")
            expect(column(page, "Offset")).to_have_count(7)
            search(page, "First offset", HUGE)
            expect(page.locator(".empty")).to_have_text(
                "No record has such an offset yet. The highest end offset is 7."
            )
            search(page, "Partitions", HUGE)
            expect(page.locator(".empty")).to_have_text("The topic has no such partition.")
            for view, message in {
                "records?name=orders&from=time&time=x": "A number or an option in the address is not valid.",
                f"records?name=orders&record=0:{HUGE}:1:-": "The partition ends before its offset.",
                f"topics?page={HUGE}": "A number or an option in the address is not valid.",
            }.items():
                page.goto(f"{http.url}/#/{view}")
                expect(page.locator("main")).to_contain_text(message)
            page.route("**/api/partition?*", a_minute_later)
            page.goto(f"{http.url}/#/partition?name=orders")
            page.locator("td a").first.click()
            expect(page.get_by_text("Latencies are kept for one minute")).to_be_visible()
            page.unroute_all(behavior="ignoreErrors")
            # A broker that hangs fails no request for a long time.
            request = hold(page, "**/api/partition?*")
            expect(page.get_by_role("status")).to_contain_text("The figures are from")
            expect_old(page)
            request.continue_()
            expect_old(page, is_old=False)
