#!/usr/bin/env python3
"""Upgrades a cluster of the last release one broker at a time, under checked load. See README.md."""

import argparse
import json
import re
import shutil
import struct
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

from suite import wire
from suite.cluster import Cluster
from suite.deployment import TIMEOUT, CheckFailed, wait_until
from suite.jobs import argument_parser, run_jobs
from suite.traffic import Traffic

# The released broker cannot apply this setting.
NEW_SETTING = ("compression.zstd.level", "5")
# More than a segment, so that every mix of versions rolls.
RECORDS_PER_STEP = 300


class Connection(wire.Connection):
    def create_with_new_setting(self) -> str:
        """Returns the error of CreateTopics 2, or "". A client would choose the broker itself."""
        name, key, value = (struct.pack(">h", len(text)) + text.encode() for text in ("new", *NEW_SETTING))
        body = struct.pack(">i", 1) + name + struct.pack(">ihii", 1, -1, 0, 1) + key + value
        result = self._call(19, 2, body + struct.pack(">i?", 30_000, False))[8 + len(name) :]
        (error,) = struct.unpack_from(">h", result)
        return f"{result[4:].decode()} (error {error})" if error else ""


def feature_level(cluster: Cluster, broker: int) -> int:
    return int(json.loads(cluster.run("cluster", "status", "--json", broker=broker))["feature_level"])


def check_mixed(cluster: Cluster, upgraded: int, old: set[int]) -> None:
    def names_old_brokers() -> bool:
        with Connection(cluster.ports[upgraded]) as connection:
            error = connection.create_with_new_setting()
        names = re.search(r"brokers? (\d+(?:, \d+)*)", error)
        if not names:
            raise CheckFailed(f"with old brokers {old}, {NEW_SETTING[0]} got: {error or 'no error'}")
        # A broker that has just restarted may not have reported its level yet.
        return set(map(int, names[1].split(", "))) == old

    wait_until(names_old_brokers, f"the error names brokers {old}")
    if level := feature_level(cluster, upgraded):
        raise CheckFailed(f"the feature level is {level} with old brokers {old}")


def check_upgraded(cluster: Cluster, released: Path) -> None:
    wait_until(lambda: all(feature_level(cluster, broker) == 4 for broker in cluster.live), "the feature level is 4")
    with Connection(cluster.port) as connection:
        if error := connection.create_with_new_setting():
            raise CheckFailed(f"after the upgrade, {NEW_SETTING[0]} got: {error}")
    command = [str(released), "serve", "--listen=127.0.0.1:0", f"--join={cluster.address(cluster.live[0])}"]
    command.append(f"--data-dir={cluster.directory / 'refused'}")
    joiner = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    if joiner.returncode != 1 or "feature level" not in joiner.stderr:
        raise CheckFailed(f"an old broker's join ended with code {joiner.returncode}: {joiner.stderr[-1500:]}")
    members = [each["id"] for each in json.loads(cluster.run("cluster", "status", "--json"))["brokers"]]
    if members != sorted(cluster.live):
        raise CheckFailed(f"after a refused join, the members are {members}")


def check_old_copy(cluster: Cluster, released: Path, broker: int, backup: Path) -> None:
    """The released binary cannot tell that its directory is an old copy, so its peers must."""
    cluster.stop(broker)
    command = [str(released), "serve", "--listen=127.0.0.1:0", f"--peer-listen={cluster.peer_address(broker)}"]
    logs = [cluster.data_dir(each).with_suffix(".log") for each in cluster.live]
    with subprocess.Popen([*command, f"--data-dir={backup}"], stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: any("is an old copy" in log.read_text() for log in logs), "a peer refuses the copy")
            brokers = json.loads(cluster.run("cluster", "status", "--json"))["brokers"]
            if any(each["alive"] for each in brokers if each["id"] == broker):
                raise CheckFailed(f"an old copy of broker {broker} counts as alive")
        finally:
            process.kill()


def upgrade(controller_first: bool, options: argparse.Namespace, directory: Path) -> None:
    with closing(Cluster(options.released, directory)) as cluster:
        old = {cluster.add() for _ in range(options.nodes)}
        cluster.wait_healthy()
        with closing(Traffic(cluster, subscribe=True)) as traffic:
            traffic.wait_progress(RECORDS_PER_STEP)
            cluster.sq = options.sq.resolve()
            while old:
                controller = cluster.wait_healthy()
                broker = min(old, key=lambda each: (each == controller) != controller_first)
                traffic.commit()
                cluster.stop(broker)
                if len(old) == 1:
                    shutil.copytree(cluster.data_dir(broker), directory / "backup")
                traffic.wait_progress()
                cluster.start(broker)
                old.remove(broker)
                cluster.wait_healthy()
                traffic.wait_progress(RECORDS_PER_STEP)
                traffic.check_commit()
                if old:
                    check_mixed(cluster, broker, old)
            check_upgraded(cluster, options.released)
            traffic.wait_progress(RECORDS_PER_STEP)
            traffic.finish()
        check_old_copy(cluster, options.released, broker, directory / "backup")


def main() -> int:
    parser = argument_parser(__doc__, jobs=2)
    parser.add_argument("--released", type=Path, required=True, help="binary of release d767419")
    parser.set_defaults(nodes=4)
    options = parser.parse_args()
    if options.nodes < 3:
        parser.error("needs at least 3 nodes")
    orders = {"controller first": True, "controller last": False}
    return run_jobs({name: partial(upgrade, first, options) for name, first in orders.items()}, options)


if __name__ == "__main__":
    sys.exit(main())
