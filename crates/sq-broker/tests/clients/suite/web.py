"""HTTP, Prometheus and Chromium clients for a broker's HTTP port."""

import base64
import json
import re
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from confluent_kafka import Consumer, TopicPartition
from playwright.sync_api import Locator, Page, expect, sync_playwright

from .checks import TIMEOUT, CheckFailed, wait_until
from .clients import ROOT
from .metrics import Metrics
from .ports import reserve_ports

RULES = ROOT / "sq/monitoring"
HTTP = "--http=127.0.0.1:0"
MARKUP = '<img src=x onerror="alert(1)">&amp;\\ ü/?#%'


class Http:
    def __init__(self, url: str, login: str = "", ca_file: Path | None = None) -> None:
        self.url = url
        self.headers = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"} if login else {}
        self._opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=ca_file)))

    def get(self, path: str) -> tuple[int, str]:
        """Returns the status and body. The status is 0 if nothing listens."""
        try:
            with self._opener.open(Request(self.url + path, headers=self.headers), timeout=TIMEOUT) as response:
                return response.status, response.read().decode()
        except HTTPError as error:
            return error.code, error.read().decode()
        except URLError as error:
            return 0, str(error)

    def body(self, path: str) -> str:
        status, body = self.get(path)
        assert status == 200, (path, status, body)
        return body

    def api(self, view: str, **params: object) -> Any:
        return json.loads(self.body(f"/api/{view}?{urlencode(params)}"))["data"]

    def search(self, **params: object) -> Any:
        return json.loads(self.body(f"/api/search?{urlencode(params)}"))

    def metrics(self) -> dict[str, float]:
        return Metrics(self.body("/metrics")).series


def run(*command: object) -> str:
    return subprocess.check_output(list(map(str, command)), text=True, timeout=TIMEOUT)


def commit(settings: dict[str, str], group: str, **offsets: int) -> None:
    with closing(Consumer(settings | {"group.id": group})) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, at) for topic, at in offsets.items()], asynchronous=False)


def tile(page: Page, name: str) -> Locator:
    return page.locator(f"dt:text-is('{name}') + dd")


def follow(page: Page, name: str) -> None:
    page.get_by_role("link", name=name, exact=True).first.click()


def log_in(page: Page, user: str, password: str) -> None:
    page.get_by_label("User name").fill(user)
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Log in").click()


def bearer(page: Page) -> dict[str, str]:
    """The header with the token of the page's login."""
    return {"Authorization": f"Bearer {page.evaluate('sessionStorage[`token ${location.pathname}`]')}"}


def consoles(output: Path) -> list[Http]:
    """The HTTP ports that `sq serve` or `sq dev` printed."""
    pattern = re.compile(r"(?m)^console .*?(http\S+)\n")
    wait_until(lambda: pattern.search(output.read_text()), "sq prints its HTTP address")
    return [Http(url) for url in pattern.findall(output.read_text())]


@contextmanager
def prometheus(directory: Path, target: Http, job_settings: str = "") -> Iterator[Http]:
    """Runs Prometheus with the shipped configuration, and waits for its first scrape."""
    config = (RULES / "prometheus.yml").read_text().replace("15s", "2s")
    (directory / "prometheus.yml").write_text(
        config.replace("127.0.0.1:9080", target.url.split("//")[1]) + job_settings
    )
    shutil.copy(RULES / "alerts.yml", directory)
    port, guard = reserve_ports()
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address=127.0.0.1:{port}"]
    log = (directory / "prometheus.log").open("wb")
    with guard, log, subprocess.Popen(["prometheus", *flags], cwd=directory, stderr=log) as process:
        try:
            server = Http(f"http://127.0.0.1:{port}")
            wait_until(lambda: server.get("/-/ready")[0] == 200 and query(server, "up") == [1], "sq is scraped")
            yield server
        finally:
            process.kill()


def query(server: Http, expression: str) -> list[float]:
    return [float(series["value"][1]) for series in server.api("v1/query", query=expression)["result"]]


@contextmanager
def browser(url: str, *others: str) -> Iterator[Page]:
    """Opens the console. Fails on a script error, a policy violation or a request to an origin not named."""
    chromium = shutil.which("chromium")
    if chromium is None:
        raise CheckFailed("chromium is not on PATH")
    expect.set_options(timeout=TIMEOUT * 1000)
    with sync_playwright() as playwright:
        process = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu", "--disable-quic"])
        page = process.new_page(viewport={"width": 1280, "height": 800}, ignore_https_errors=True)
        page.set_default_timeout(TIMEOUT * 1000)
        problems: list[str] = []
        requests: list[str] = []
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("console", lambda message: problems.append(message.text))
        page.on("request", lambda request: requests.append(request.url))
        page.goto(url)
        yield page
        assert all(text.startswith("Failed to load resource") for text in problems), problems
        assert all(request.startswith(tuple(f"{each}/" for each in (url, *others))) for request in requests), requests
