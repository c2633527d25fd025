"""Tests of the console's logins and logouts. `monitoring.py` runs them."""

from functools import partial
from pathlib import Path

from playwright.sync_api import Page, expect

from browsing import column
from suite.checks import wait_until
from suite.proxy import Proxy
from suite.secured import ADMIN, PEER_TLS, Secured
from suite.web import HTTP, Http, bearer, browser, consoles, follow, log_in, tile

HTTPS = f"{HTTP} --set http.tls=true"


def status(url: str, directory: Path, headers: dict[str, str]) -> int:
    http = Http(url, ca_file=directory / "ca.pem")
    http.headers = headers
    return http.get("/api/topics")[0]


def test_logout(sq: Path, directory: Path) -> None:
    with Secured(sq, directory) as secured:
        secured.start(flags=HTTPS)
        [http] = consoles(directory / "sq.out")
        with browser(http.url) as page:
            log_in(page, "admin", secured.login()["sasl.password"])
            expect(tile(page, "Topics")).to_have_text("0")
            token, warning = bearer(page), page.get_by_text("that login is still valid")
            page.route("**/api/**", lambda route: route.abort())
            page.get_by_role("button", name="Log out").click()
            expect(warning).to_be_visible()
            expect(page.locator("main")).to_be_empty()
            assert status(http.url, directory, token) == 200
            page.unroute("**/api/**")
            expect(warning).to_have_count(0)
            assert status(http.url, directory, token) == 401
            expect(page.get_by_label("Password")).to_be_visible()


def knows_orders(http: Http) -> bool:
    return '"online"' in http.get("/api/topics")[1]


def read_orders(page: Page, broker: int) -> None:
    expect(page.locator("#identity")).to_have_text(f"reader via broker {broker}")
    follow(page, "Topics")
    follow(page, "orders")
    follow(page, "Records")
    expect(column(page, "Value")).to_have_text(["2", "1"])


def check_proxy(page: Page, proxy: Proxy, secured: Secured) -> None:
    for broker in (1, 2):
        page.goto(f"{proxy.url}/{broker}/")
        log_in(page, "reader", "pä:ss")
        read_orders(page, broker)
    # The brokers share an origin here, and the second login must not replace the first.
    page.goto(f"{proxy.url}/1/")
    read_orders(page, 1)
    proxy.upstreams["1"] = proxy.upstreams["3"]
    expect(page.get_by_role("alert")).to_have_text("Your login has ended, or it is for another broker.")
    log_in(page, "reader", "pä:ss")
    read_orders(page, 3)
    secured.brokers.kill(3)
    expect(page.get_by_role("status")).to_contain_text("A proxy answers with status 502.")


def test_logins_in_a_cluster(sq: Path, directory: Path) -> None:
    with Secured(sq, directory, standalone=False) as secured:
        secured.shell("openssl rand -hex 32 > cluster.secret")
        for node in (1, 2, 3):
            role = "--bootstrap-cluster" if node == 1 else f"--join={secured.brokers.peer_address(1)}"
            secured.start(secured.config(node) + PEER_TLS, node, f"{HTTPS} {role}")
        urls = {str(node): consoles(directory / f"broker-{node}.out")[0].url for node in (1, 2, 3)}
        admin = Http(urls["1"], f"admin:{secured.login()['sasl.password']}", directory / "ca.pem")
        wait_until(lambda: sum(b["voter"] or 0 for b in admin.api("overview")["status"]["brokers"]) == 3, "all vote")
        assert admin.api("consoles") == urls
        secured.shell(f"""sq() {{ command sq "$@" {ADMIN}; }}
            echo pä:ss > reader.password
            sq user add reader --password-file reader.password
            sq acl add --allow-principal User:reader --operation read --topic orders
            seq 2 | sq produce orders""")
        with Proxy(directory, dict(urls)) as proxy, browser(urls["1"], proxy.url, *urls.values()) as page:
            tokens = {}
            for name, url in urls.items():
                wait_until(partial(knows_orders, Http(url, "reader:pä:ss", directory / "ca.pem")), "it knows the topic")
                page.goto(url)
                log_in(page, "reader", "pä:ss")
                read_orders(page, int(name))
                tokens[name] = bearer(page)
            assert [status(url, directory, tokens["1"]) for url in urls.values()] == [200, 401, 401]
            check_proxy(page, proxy, secured)
