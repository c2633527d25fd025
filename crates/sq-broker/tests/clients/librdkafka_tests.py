#!/usr/bin/env python3
"""Builds librdkafka's own broker tests and runs each against a fresh sq."""

import argparse
import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

from librdkafka import selection
from librdkafka.build import BUILD, build
from librdkafka.selection import Case
from suite.checks import CheckFailed
from suite.clients import HERE, TOOLS
from suite.cluster import Cluster
from suite.deployment import Deployment
from suite.jobs import TimingSensitive, argument_parser, run_jobs
from suite.racks import rack_bytes, three_racks

TIMEOUT = 900
SUPER_USER = 'security.super_users = "User:ANONYMOUS"\n'
COLOR = re.compile(r"\x1b\[[0-9;]*m")


def environment(case: Case, sq: Deployment | Cluster) -> dict[str, str]:
    # Only PATH is inherited: variables such as RDKAFKA_TEST_CONF could point the tests at another cluster.
    return {
        "PATH": os.environ["PATH"],
        "LD_LIBRARY_PATH": f"{BUILD}/src:{BUILD}/src-cpp",
        "TESTS": case.number,
        "SUBTESTS": case.subtest_filter,
        "TEST_SCENARIO": case.scenario,
        "TEST_CONSUMER_GROUP_PROTOCOL": case.protocol,
        "TEST_KAFKA_VERSION": selection.KAFKA_VERSION,
        "KAFKA_PATH": str(HERE / "librdkafka"),
        "BROKERS": sq.bootstrap,
        "SQ": str(sq.sq),
        "SQ_JAVA_LIB": str(TOOLS / "java" / "lib"),
    }


def check_output(case: Case, exit_code: int, output: str) -> None:
    """The runner also exits with 0 for skipped tests and known issues, so this reads its summary."""
    results = re.findall(rf"^\| {case.number}\w+ +\| +(\w+) \|", output, re.MULTILINE)
    if exit_code or "FAILED" in results:
        failure = re.search(r"### Test .* failed at .*\n.*", output)
        raise TimingSensitive(failure[0] if failure else f"exit code {exit_code}\n{output[-1000:]}")
    if "PASSED" not in results or not re.search(f"{case.subtest_filter}.*PASS", output):
        raise CheckFailed("the test skipped itself")


def replace_super_user_with_acls(sq: Deployment) -> None:
    flags = ["--allow-principal=ANONYMOUS", "--operation=all", "--topic=*", "--group=*", "--cluster"]
    subprocess.run([sq.sq, "acl", "add", *flags, "--bootstrap", sq.bootstrap], stdout=subprocess.DEVNULL, check=True)
    sq.stop()
    config = sq.directory / "sq.toml"
    config.write_text(config.read_text().replace(SUPER_USER, ""))
    sq.start()


def run_case(case: Case, options: argparse.Namespace, directory: Path) -> None:
    config = f"default_partitions = 4\nauto_create_topics = {str(case.scenario == 'default').lower()}\n"
    if case.test in selection.MANAGES_ACLS + selection.EXPECTS_DENIALS:
        config += f"security.authorization = true\n{SUPER_USER}"
        if options.nodes > 1:
            secret = directory / "cluster.secret"
            secret.write_text(os.urandom(16).hex())
            config += f"cluster.secret_file = '{secret}'\n"
    # The tests look for ../src/statistics_schema.json.
    (directory / "src").symlink_to(BUILD / "src")
    cwd = directory / "tests"
    cwd.mkdir()
    (cwd / "java").symlink_to(BUILD / "tests" / "java")
    log = directory / "test.log"

    def run(sq: Deployment | Cluster) -> int:
        (cwd / "test.conf").write_text(f"bootstrap.servers={sq.bootstrap}\n")
        # -L leaves out the tests that need no broker; several of them connect to fixed local ports.
        command, env = [str(BUILD / "tests" / "test-runner"), "-L"], environment(case, sq)
        with log.open("wb") as out:
            return subprocess.call(command, cwd=cwd, env=env, stdout=out, stderr=out, timeout=TIMEOUT)

    if case.number in selection.NEEDS_RACKS:
        with three_racks(options.sq, directory, config) as cluster:
            exit_code = run(cluster)
            # The test only prints where its bytes came from.
            near, far = rack_bytes(cluster)
            if not exit_code and (far or not near):
                raise CheckFailed(f"{near} bytes stayed in the rack, and {far} did not")
    else:
        with Deployment(options.sq, directory, options.nodes, config, steady=True) as sq:
            if case.test in selection.EXPECTS_DENIALS:
                replace_super_user_with_acls(sq)
            exit_code = run(sq)
            sq.stop()
    check_output(case, exit_code, COLOR.sub("", log.read_text(errors="replace")))


def main() -> int:
    parser = argument_parser(__doc__, jobs=8)
    parser.add_argument("--quick", action="store_true", help="leave out slow tests, and run each under one protocol")
    parser.add_argument("--list", action="store_true", help="list the tests and exclusions instead of running them")
    parser.add_argument("--install", action="store_true", help="only build the test runner")
    options = parser.parse_args()
    build()
    if options.install:
        return 0
    cases = selection.quick(options.nodes) if options.quick else list(selection.cases())
    if options.list:
        for case in cases:
            if reason := case.exclusion(options.nodes):
                print(f"{case.name}: excluded, {reason}")
            else:
                print(f"{case.name}: partly excluded, {case.partial[1]}" if case.partial else case.name)
        return 0
    jobs = {case.name: partial(run_case, case, options) for case in cases if not case.exclusion(options.nodes)}
    return run_jobs(jobs, options)


if __name__ == "__main__":
    sys.exit(main())
