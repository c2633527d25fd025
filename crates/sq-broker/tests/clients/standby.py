#!/usr/bin/env python3
"""Follows the manual's page on disaster recovery, and the commands that a restore prints. See README.md."""

import argparse
import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from confluent_kafka import KafkaError

from suite.checks import TIMEOUT, CheckFailed, expect, expect_in, wait_until
from suite.clients import ROOT
from suite.cluster import Cluster
from suite.drill import TOPICS, Applications
from suite.jobs import argument_parser, run_jobs
from suite.secured import CERTIFICATE_RECIPE

PAGE = re.findall(r"```\w+\n(.*?)```", (ROOT / "sq/docs/disaster-recovery.md").read_text(), re.DOTALL)
USERS, PROPERTIES, MIRROR, SWITCH, SWITCH_BACK, FAIL_OVER, REJOIN, SALVAGE = PAGE
CONFIG = """
reserve_bytes = 0
group.log_partitions = 2
mirror = { quiet_ms = 1000, topics_interval_ms = 1000, offsets_interval_ms = 500 }
tls = { cert_file = "HERE/broker.pem", key_file = "HERE/broker.key", ca_file = "HERE/ca.pem" }
security = { authorization = true, bootstrap_password_file = "HERE/admin.password" }
"""
PEERS = """
cluster.secret_file = "HERE/cluster.secret"
cluster.tls = { cert_file = "HERE/broker.pem", key_file = "HERE/broker.key", ca_file = "HERE/ca.pem" }
"""
SHOP = "--sasl-username shop --sasl-password-file shop.password"


class Site(ExitStack):
    """Clusters whose only listener needs TLS and a login, and a shell with a profile for each."""

    def __init__(self, sq: Path, nodes: int, directory: Path) -> None:
        super().__init__()
        self.nodes, self.directory = nodes, directory
        (directory / "sq").symlink_to(sq.resolve())
        self.env = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}", "XDG_CONFIG_HOME": f"{directory}/home"}
        self.shell(CERTIFICATE_RECIPE)
        self.shell("for name in cluster.secret mirror.password shop.password; do openssl rand -hex 16 > $name; done")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        command = ["bash", "-ec", script.replace("/etc/sq", str(self.directory))]
        return subprocess.run(
            command,
            cwd=self.directory,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def shell(self, script: str) -> str:
        """Returns both outputs."""
        result = self.attempt(script)
        if result.returncode:
            raise CheckFailed(f"{script}: exit code {result.returncode}\n{result.stdout}{result.stderr}")
        return result.stdout + result.stderr

    def define(self, name: str, more: str = "") -> Cluster:
        config = (CONFIG + more + (PEERS if self.nodes > 1 else "")).replace("HERE", str(self.directory))
        sq, alone = self.directory / "sq", self.nodes == 1
        cluster = Cluster(sq, self.directory / name, config, standalone=alone, steady=True, listeners=("SASL_SSL",))
        self.enter_context(closing(cluster))
        addresses = ",".join(cluster.address(node, "SASL_SSL") for node in range(1, self.nodes + 1))
        login = "--tls-ca ca.pem --sasl-username admin --sasl-password-file admin.password"
        self.shell(f"sq profile create {name} -b {addresses} {login}")
        properties = PROPERTIES.replace("east-1:9092,east-2:9092", addresses).replace("/etc/sq", str(self.directory))
        password = (self.directory / "mirror.password").read_text().strip()
        (self.directory / f"{name}.properties").write_text(properties.replace("PASSWORD", password))
        return cluster

    def form(self, name: str, more: str = "") -> Cluster:
        cluster = self.define(name, more)
        for node in range(1, self.nodes + 1):
            flag = "--bootstrap-cluster" if node == 1 else f"--join={cluster.peer_address(1)}"
            cluster.start(node, flags=() if cluster.standalone else (flag,))
        self.wait_healthy(name)
        return cluster

    def wait_healthy(self, name: str) -> None:
        def is_healthy() -> bool:
            status = self.attempt(f"sq cluster status --json --profile {name}").stdout
            return sum(each["alive"] and each["voter"] for each in json.loads(status or "{}").get("brokers", ())) == 3

        wait_until(lambda: self.nodes == 1 or is_healthy(), f"{name} is healthy")

    def open_shop(self, name: str) -> None:
        self.shell(f"""
            sq user add shop --password-file shop.password --profile {name}
            sq topic create orders --profile {name}
            sq acl add --allow-principal User:shop --producer --consumer --topic orders --group billing --profile {name}""")

    def write(self, name: str, numbers: range) -> None:
        self.shell(f"seq {numbers.start} {numbers.stop - 1} | sq produce orders --profile {name} {SHOP}")

    def read(self, name: str, flags: str = "") -> list[int]:
        result = self.attempt(f"sq consume orders {flags} --profile {name} {SHOP}")
        return [-1] if result.returncode else list(map(int, result.stdout.split()))

    def wait_copied(self, name: str, numbers: list[int]) -> None:
        wait_until(lambda: self.read(name) == numbers, f"{name} has the records")


def fail_over_and_back(site: Site) -> None:
    east, west, nodes = site.form("east"), site.form("west"), range(1, site.nodes + 1)
    site.open_shop("east")
    site.write("east", range(100))
    expect(site.read("east", "--group billing -n 40"), [*range(40)], "what the group reads first")
    site.shell("sq user add former --password-file shop.password --profile east\n" + USERS + MIRROR)
    site.wait_copied("west", [*range(100)])
    preview = FAIL_OVER.splitlines()[0]
    wait_until(lambda: "billing" in site.shell("sq group list --profile west"), "the group is copied")
    wait_until(lambda: "goes back" not in site.shell(preview), "the group's offset is safe")

    # The standby misses the last writes, and then the primary is lost.
    west.kill(*nodes)
    site.write("east", range(100, 110))
    east.kill(*nodes)
    west.start(*nodes)
    site.wait_healthy("west")
    expect_in(site.attempt(preview).stderr.splitlines()[0], "may be lost")
    expect_in(site.shell(FAIL_OVER), "cannot be undone")
    site.shell("sq user delete former --profile west")
    site.write("west", range(200, 220))
    expect(site.read("west", "--group billing -n 70"), [*range(40, 100), *range(200, 210)], "what it reads on west")

    east.start(*nodes)
    site.wait_healthy("east")
    wait_until(lambda: "source-grew" in site.shell("sq mirror status east --profile west"), "west notices the records")
    expect_in(
        site.shell(REJOIN), "orders.diverged has what the new primary's orders lacks: partition 0 from offset 100"
    )
    wait_until(lambda: "former" not in site.shell("sq user list --profile east"), "east loses what west has revoked")
    site.shell(SALVAGE + SWITCH_BACK)
    everything = [*range(100), *range(200, 220), *range(100, 110)]
    expect(site.read("east"), everything, "the records after the failback")
    expect(site.read("east", "--group billing"), everything[110:], "what the group reads after the failback")

    site.write("east", range(300, 305))
    site.wait_copied("west", [*everything, *range(300, 305)])


def drill(site: Site) -> None:
    """The applications run through both switches, and restart on the other cluster after each."""
    clusters = {"east": site.form("east"), "west": site.form("west", "undo.window_ms = 60000\n")}
    site.shell(f"""
        sq user add shop --password-file shop.password --profile east
        sq acl add --allow-principal User:shop --producer --consumer --topic '*' --group '*' --transactional-id '*' --profile east
        sq quota set producer_byte_rate=10MiB --user shop --profile east
        sq topic create {" ".join(TOPICS[:-1])} scratch --partitions 3 --profile east
        sq topic create {TOPICS[-1]} --partitions 3 --config cleanup.policy=compact --profile east
        for topic in {" ".join(TOPICS[:5])}; do seq -f k:%01000g 2000 | sq produce $topic --profile east; done""")
    site.shell(USERS + MIRROR + "sq topic delete scratch --yes --profile east")
    settings = {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(site.directory / "ca.pem"),
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": "shop",
        "sasl.password": (site.directory / "shop.password").read_text().strip(),
    }
    applications = Applications(settings)

    def ids() -> list[str]:
        commands = (f"sq topic describe {topic} --json --profile {name}" for name in clusters for topic in TOPICS)
        return [json.loads(site.attempt(command).stdout)["id"] for command in commands]

    def addresses(name: str) -> str:
        return ",".join(clusters[name].address(node, "SASL_SSL") for node in clusters[name].live)

    wait_until(lambda: "source-deleted" in site.shell("sq mirror status east --profile west"), "west keeps scratch")
    before = ids()
    for name, command in (("east", SWITCH), ("west", SWITCH_BACK), ("east", "")):
        with applications.running(addresses(name)):
            began = time.monotonic()
            print(site.shell(command), end="")
            if command:
                print(f"{time.monotonic() - began:.1f} s in all, {applications.idle_seconds():.1f} s without a write")
    applications.check(addresses("east"))
    wait_until(lambda: applications.is_copied(addresses("west")), "west has the records")
    expect(applications.commit_error(addresses("west")), KafkaError.POLICY_VIOLATION, "the answer to a commit on west")
    expect(ids(), before, "the topics' ids, which a new copy would change")


def restore(site: Site) -> None:
    """Only the addresses and the data directories of the other brokers are added to what it prints."""
    bucket = 'remote.url = "HERE/bucket"\n'
    east = site.form("east", bucket)
    site.open_shop("east")
    site.write("east", range(100))
    expect(site.read("east", "--group billing -n 40"), [*range(40)], "what the group reads first")
    site.shell("sq backup --profile east")
    east.kill(*east.processes)

    new = site.define("new", bucket)

    def own(node: int) -> list[str]:
        settings = [f"listeners=SASL_SSL://{new.address(node, 'SASL_SSL')}"]
        settings += [] if new.standalone else [f"cluster.peer_listen={new.peer_address(node)}"]
        return [f"--data-dir {new.data_dir(node)}", *(f"--set {each}" for each in settings)]

    said = site.shell(f"sq restore {site.directory}/bucket --config {new.config} {' '.join(own(1))}")
    start, *joins, backup = re.findall(r"(?m)^  (sq .*)", said)
    for node in range(1, site.nodes + 1):
        line = start if node == 1 else joins[0]
        for flag, value in (each.split(maxsplit=1) for each in own(node)):
            key = value[: value.find("=") + 1] if flag == "--set" else ""
            line = re.sub(rf"{flag} {key}\S+", f"{flag} {value}", line)
        with (new.directory / f"broker-{node}.log").open("wb") as log:
            new.processes[node] = subprocess.Popen(["bash", "-c", f"exec {line}"], env=site.env, stdout=log, stderr=log)
        wait_until(partial(has_started, new, node), f"broker {node} has started")
    site.wait_healthy("new")
    site.shell(backup)
    expect(site.read("new", "--group billing"), [*range(40, 100)], "what the group reads after the restore")


def has_started(cluster: Cluster, node: int) -> bool:
    cluster.check_alive()
    return "sq listens" in (cluster.directory / f"broker-{node}.log").read_text()


CASES = {"drill": drill, "failback": fail_over_and_back, "restore": restore}


def run(name: str, nodes: int, options: argparse.Namespace, directory: Path) -> None:
    with Site(options.sq, nodes, directory) as site:
        CASES[name](site)


def main() -> int:
    options = argument_parser(__doc__, jobs=1).parse_args()
    shapes = (("standalone", 1), ("cluster", 3))
    jobs = {f"{name} {shape}": partial(run, name, n, options) for name in CASES for shape, n in shapes}
    return run_jobs(jobs, options)


if __name__ == "__main__":
    sys.exit(main())
