#!/usr/bin/env python3
"""Follows the manual from nothing to a monitored cluster, onboards a team, and replaces a broker. See README.md."""

import json
import os
import re
import shutil
import ssl
import subprocess
import sys
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

from suite.checks import TIMEOUT, CheckFailed, expect, wait_until
from suite.clients import ROOT
from suite.jobs import argument_parser, run_jobs
from suite.manual import code_blocks
from suite.secured import Secured

BROKERS = (1, 2, 3)
step = partial(code_blocks, "production.md")


class Site(Secured):
    """Only the manual's hosts, ports and directories are replaced, and systemd is left out."""

    def __init__(self, sq: Path, directory: Path) -> None:
        super().__init__(sq, directory, standalone=False)
        # The page must create all that it needs.
        self.shell("rm ca.* broker.* client.* admin.password")

    def on_loopback(self, text: str, broker: int = 1) -> str:
        def address(match: re.Match[str]) -> str:
            host, owner = ("localhost", int(match[1])) if match[1] else ("127.0.0.1", broker)
            addresses = {
                "9090": self.address("SASL_PLAINTEXT"),
                "9092": self.address(node=owner),
                "9093": self.brokers.peer_address(owner),
                "9080": self.address("PLAINTEXT", owner),
            }
            return f"{host}:{addresses[match[2]].partition(':')[2]}"

        text = re.sub(r"(?:broker-(\d)\.example\.net|0\.0\.0\.0|127\.0\.0\.1):(\d+)", address, text)
        text = text.replace("broker-$n.example.net", "localhost")
        text = text.replace("/etc/sq", str(self.directory / f"etc-{broker}"))
        return text.replace("/var/lib/sq", str(self.brokers.data_dir(broker)))

    def type(self, commands: str, error: str = "") -> str:
        """Runs commands on the operator's machine, where only a profile names the cluster."""
        return self.shell(
            f"unset SQ_BOOTSTRAP; export XDG_CONFIG_HOME=$PWD/home\n{self.on_loopback(commands)}", error=error
        )

    def serve(self, broker: int) -> None:
        (line,) = re.findall(r"(?m)^ExecStart=(.+)", step("5. Start the brokers")[1])
        # `spawn` adds the file's flag.
        _, command, _, config, *flags = self.on_loopback(line, broker).split()
        self.brokers.config = Path(config)
        self.brokers.processes[broker] = self.brokers.spawn(broker, command, *flags)

    def https_status(self, broker: int, path: str) -> int:
        """0 if nothing listens."""
        self.brokers.check_alive()
        url = self.on_loopback(f"https://broker-{broker}.example.net:9080{path}")
        context = ssl.create_default_context(cafile=self.directory / "ca.pem")
        try:
            with build_opener(ProxyHandler({}), HTTPSHandler(context=context)).open(url, timeout=TIMEOUT) as response:
                return int(response.status)
        except HTTPError as error:
            return error.code
        except URLError:
            return 0

    def wait_ready(self, broker: int) -> None:
        wait_until(lambda: self.https_status(broker, "/readyz") == HTTPStatus.OK, f"broker {broker} is ready")

    def voters(self) -> dict[str, int]:
        """The id of each live voter, by its rack."""
        with suppress(CheckFailed):
            members = json.loads(self.type("sq cluster status --json"))["brokers"]
            return {each["rack"]: each["id"] for each in members if each["alive"] and each["voter"]}
        return {}

    def wait_for_voters(self) -> None:
        wait_until(lambda: set(self.voters()) == {f"zone-{n}" for n in BROKERS}, "each rack has a voter")


def form(site: Site) -> None:
    site.type(*step("3. Create certificates and secrets"))
    site.shell(*step("4. Write the settings"))
    for broker in BROKERS:
        install = step("5. Start the brokers")[0].replace("-o sq ", "").replace("broker-1", f"broker-{broker}")
        file = site.directory / f"broker-{broker}/sq.toml"
        file.write_text(site.on_loopback(file.read_text(), broker))
        # The broker's data directory has the same name.
        site.shell(f"mkdir etc-{broker}\n{site.on_loopback(install, broker)}rm -r broker-{broker}")
    # The first seed starts last, and must still be the only one to create a cluster.
    for broker in reversed(BROKERS):
        site.serve(broker)
    for broker in BROKERS:
        site.wait_ready(broker)
        expect(site.https_status(broker, "/metrics"), HTTPStatus.UNAUTHORIZED, "a scrape without a login")
    site.type(*step("6. Connect"))
    site.wait_for_voters()
    expect(site.type(*step("7. Add an application")).splitlines()[-1], "hello")
    site.type("sq topic create other --sasl-username checkout --sasl-password-file checkout.password", "not authorized")
    site.type("sq topic create single --replication-factor 1", "policy.minimum_topic_replications")


def monitor(site: Site) -> None:
    user, config, serve, query = step("8. Monitor")
    site.type(user)
    (site.directory / "prometheus.yml").write_text(site.on_loopback(config).replace("15s", "1s"))
    shutil.copy(ROOT / "sq/monitoring/alerts.yml", site.directory)

    def ready_brokers() -> int:
        with suppress(CheckFailed):
            return site.type(query).count("=> 1 @")
        return 0

    log = (site.directory / "prometheus.log").open("wb")
    with log, subprocess.Popen(site.on_loopback(serve).split(), cwd=site.directory, stderr=log) as prometheus:
        try:
            wait_until(lambda: ready_brokers() == len(BROKERS), "Prometheus sees every broker ready")
        finally:
            prometheus.kill()


def onboard(site: Site) -> None:
    site.type("".join(code_blocks("security.md", "Onboard a team")))
    login = "--sasl-username billing --sasl-password-file billing.password"
    commands = f"""
        sq topic create billing.in billing.app-repartition {login}
        echo invoice | sq produce billing.in {login}
        sq topic delete billing.app-repartition {login}
        sq consume billing.in --group billing.readers {login}"""
    expect(site.type(commands).splitlines()[-1], "invoice")
    site.type(f"sq topic delete billing.in {login}", "not authorized")
    site.type(f"sq consume orders {login}", "not authorized")


def replace(site: Site) -> None:
    """The first seed has `--bootstrap-cluster`, and must still join."""
    old = site.voters()["zone-1"]
    site.type(f"sq cluster safe-to-stop {old} --wait 1m")
    site.brokers.kill(1)
    shutil.rmtree(site.brokers.data_dir(1))
    site.serve(1)
    site.wait_ready(1)
    site.type(code_blocks("operations.md", "Replace a broker")[0].replace("3", str(old)))
    site.wait_for_voters()
    expect(site.type("sq consume orders"), "hello\n")


def follow_manual(sq: Path, directory: Path) -> None:
    with Site(sq, directory) as site:
        for part in (form, monitor, onboard, replace):
            part(site)


def main() -> int:
    options = argument_parser(__doc__, jobs=1).parse_args()
    os.environ["PATH"] += f":{ROOT}/target/monitoring/usr/bin"
    return run_jobs({"manual": partial(follow_manual, options.sq)}, options)


if __name__ == "__main__":
    sys.exit(main())
