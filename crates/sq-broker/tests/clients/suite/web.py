"""HTTP, Prometheus and Chromium clients for a broker's HTTP port."""

import base64
import json
import re
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from playwright.sync_api import Page, expect, sync_playwright

from .clients import ROOT
from .deployment import TIMEOUT, CheckFailed, reserve_ports, wait_until

RULES = ROOT / "sq/monitoring"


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

    def metrics(self) -> dict[str, float]:
        return {name: float(value) for name, value in re.findall(r"(?m)^(sq_.*) (\S+)$", self.body("/metrics"))}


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
def browser(url: str) -> Iterator[Page]:
    """Opens the console. Fails on a script error, a policy violation or a request to another origin."""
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
        assert all(request.startswith(f"{url}/") for request in requests), requests
