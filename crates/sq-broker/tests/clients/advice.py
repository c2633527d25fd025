#!/usr/bin/env python3
"""Follows the advice that commands give about a cluster. See README.md."""

import argparse
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from suite.checks import PANIC, TIMEOUT, wait_until
from suite.cluster import WITH_SASL, Cluster
from suite.jobs import argument_parser, run_jobs

SECURED = """
cluster.secret_file = "secret"
security = { authorization = true, super_users = ["User:ANONYMOUS"], bootstrap_password_file = "secret" }
"""
# None of these can do its work without a controller.
COMMANDS = (
    "topic list",
    "topic create other",
    "topic describe orders",
    "topic alter orders --partitions=2",
    "topic trim orders --all --yes",
    "topic recover",
    "produce orders",
    "consume orders",
    "roll log orders",
    "group list",
    "group describe billing",
    "transaction list",
    "config set log_level=info",
    "user add other --password-file=secret",
    "acl add --allow-principal=User:other --topic=orders --producer",
    "quota set --user=other producer_byte_rate=1000000",
    "cluster balance pause",
    "cluster safe-to-stop",
    "backup",
)


def messages(cluster: Cluster, line: str) -> str:
    command = [str(cluster.sq), *line.split()]
    result = subprocess.run(
        command, cwd=cluster.directory, input="a\n", capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    assert PANIC not in result.stderr, result.stderr
    return result.stderr


def check_advice_without_quorum(cluster: Cluster) -> None:
    plain, sasl = (f"-b {cluster.address(1, listener)}" for listener in WITH_SASL)
    login = f"{sasl} --sasl-password-file=secret --sasl-username"
    advice = f"the quorum needs 2. Start broker 2 ({cluster.address(2)}), broker 3 ({cluster.address(3)})."
    wait_until(lambda: advice in messages(cluster, f"topic list {plain}"), "broker 1 serves no clients")
    lines = [f"{line} {flags}" for line in (*COMMANDS, "cluster status") for flags in (plain, f"{login}=admin")]
    with ThreadPoolExecutor(8) as pool:
        for line, said in zip(lines, pool.map(partial(messages, cluster), lines), strict=True):
            assert advice in said and "SASL" not in said, f"{line}: {said}"
    assert cluster.run("cluster", "status").count(" voter ") == 3
    said = messages(cluster, f"topic list {login}=guest")
    assert "majority of the voters" in said and cluster.address(2) not in said, said
    assert "--sasl-username" in messages(cluster, f"topic list {sasl}")


def no_quorum(options: argparse.Namespace, directory: Path) -> None:
    with closing(Cluster(options.sq, directory, SECURED, steady=True, listeners=WITH_SASL)) as cluster:
        (directory / "secret").write_text("a secret that is long enough for a cluster")
        cluster.form(3)
        cluster.run("user", "add", "guest", f"--password-file={directory / 'secret'}", broker=1)
        cluster.run("topic", "create", "orders", broker=1)
        cluster.kill(2, 3)
        check_advice_without_quorum(cluster)
        cluster.kill(1)
        cluster.launch(1)
        check_advice_without_quorum(cluster)
        cluster.start(2, 3)
        cluster.wait_output(1, "sq listens")
        cluster.wait_healthy()
        assert "orders" in cluster.run("topic", "list")


def dev(options: argparse.Namespace, directory: Path) -> None:
    with closing(Cluster(options.sq, directory)) as cluster:

        def start(nodes: int) -> list[int]:
            flags = (f"--nodes={nodes}", f"--base-port={cluster.listener_port(1)}", "--no-http")
            cluster.processes[1] = cluster.spawn(1, "dev", *flags)
            cluster.wait_output(1, "(?m)^ready")
            return [int(found) for found in re.findall(r"broker (\d+) pid", cluster.output(1))]

        def remove(broker: int) -> None:
            for step in ("drain", "decommission"):
                cluster.run("cluster", step, broker, broker=2)

        other = f"dev --base-port=0 --data-dir={cluster.data_dir(1)}"
        assert start(4) == [1, 2, 3, 4]
        cluster.run("topic", "create", "orders")
        assert "stop the `sq dev`" in messages(cluster, other)
        remove(4)
        cluster.stop(1)
        assert start(3) == [1, 2, 3]
        cluster.stop(1)
        assert start(4) == [1, 2, 3, 5]
        cluster.stop(1)
        assert "pass --nodes 4" in messages(cluster, other)
        assert start(4) == [1, 2, 3, 5]
        remove(1)
        cluster.stop(1)
        assert start(3) == [2, 3, 5]
        assert "orders" in cluster.run("topic", "list")
        cluster.stop(1)


def main() -> int:
    options = argument_parser(__doc__, jobs=1).parse_args()
    return run_jobs({"no quorum": partial(no_quorum, options), "dev": partial(dev, options)}, options)


if __name__ == "__main__":
    sys.exit(main())
