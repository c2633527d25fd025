#!/usr/bin/env python3
"""Runs the tests with real processes from one queue: one case of each kind, or with --full all. See README.md."""

import argparse
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from librdkafka.selection import NEEDS_THREE_BROKERS
from suite import releases
from suite.clients import HERE, PYTHON, ROOT, TOOLS
from suite.jobs import SCRATCH
from suite.scheduler import CAPACITY, Command, run_queue

DEPLOY = ROOT / "sq/deploy/tests"
INTERPRETERS = {
    "monitoring.py": ROOT / "target/monitoring/bin/python",
    "chart.py": ROOT / "target/deploy/bin/python",
    "api_server.py": ROOT / "target/deploy/bin/python",
}
# These take --install.
INSTALLERS = (
    "applications.py",
    "certificates.py",
    "differential.py",
    "debezium.py",
    "librdkafka_tests.py",
)
# No two heavy jobs fit the capacity.
IDLE, LIGHT, CLUSTER, HEAVY, ALONE = 1, 2, 3, 4, CAPACITY
# A job's limit leaves room for a busy machine, and for its own timeouts, whose messages say more.
LIMIT_FACTOR, LIMIT_MARGIN_SECONDS = 4, 300


@dataclass(frozen=True)
class Suite:
    """A program with its flags. Each case that it names is a job, unless it runs `whole`."""

    name: str
    line: str
    weight: int
    # Of one job, with a debug build.
    seconds: int
    whole: bool = False

    @property
    def program(self) -> Path:
        name = self.line.split()[0]
        return DEPLOY / name if (DEPLOY / name).exists() else HERE / name


SUITES = (
    Suite("harness", "harness_tests.py", LIGHT, 10, whole=True),
    Suite("clients quick", "run.py --quick --seed={seed}", HEAVY, 100, whole=True),
    Suite("clients all", "run.py --seed={seed}", ALONE, 600, whole=True),
    Suite("cluster clients quick", "run.py --quick --nodes=4 --seed={seed}", ALONE, 150, whole=True),
    Suite("cluster clients lz4", "run.py --nodes=4 --codec=lz4 --seed={seed}", ALONE, 400, whole=True),
    Suite("groups", "groups.py", IDLE, 50),
    Suite("cluster groups", "groups.py --nodes=4", LIGHT, 70),
    # Its tests assert times, and it repeats a failed one alone.
    Suite("librdkafka", "librdkafka_tests.py", ALONE, 900, whole=True),
    Suite(
        "cluster librdkafka",
        f"librdkafka_tests.py --nodes=4 --jobs=2 {'|'.join(NEEDS_THREE_BROKERS)}",
        ALONE,
        300,
        whole=True,
    ),
    Suite("differential quick", "differential.py --seed={seed}", HEAVY, 80, whole=True),
    Suite("differential long", "differential.py --seed={seed} --rounds=100", ALONE, 900, whole=True),
    Suite("applications", "applications.py --all", LIGHT, 60),
    Suite("debezium standalone", "debezium.py", CLUSTER, 60, whole=True),
    Suite("debezium cluster", "debezium.py --nodes=3", CLUSTER, 70, whole=True),
    Suite("security", "security.py", LIGHT, 10),
    Suite("production", "production.py", CLUSTER, 45, whole=True),
    Suite("lag_causes", "lag_causes.py", LIGHT, 80),
    Suite("lag_monitors", "lag_monitors.py", CLUSTER, 60),
    Suite("certificates", "certificates.py", CLUSTER, 120, whole=True),
    Suite("connections", "connections.py --releases={releases}", CLUSTER, 60),
    Suite("slow_names", "slow_names.py", LIGHT, 60),
    Suite("oauth", "oauth.py", LIGHT, 30),
    Suite("schemas", "schemas.py", LIGHT, 10),
    Suite("quotas_and_racks", "quotas_and_racks.py", LIGHT, 25),
    Suite("kill quick", "kill.py --rounds=2 --seed={seed}", HEAVY, 45, whole=True),
    Suite("kill long", "kill.py --rounds=3 --seed={seed}", HEAVY, 70, whole=True),
    Suite("power", "power_cuts.py --seed={seed}", HEAVY, 120),
    Suite("failover", "failover.py --rounds=1 --seed={seed}", LIGHT, 20),
    Suite("memory", "memory.py", ALONE, 120),
    Suite("operations", "operations.py", CLUSTER, 60),
    Suite("advice", "advice.py", CLUSTER, 60),
    Suite("reassignment", "reassignment.py", CLUSTER, 60),
    Suite("terminal", "terminal.py", LIGHT, 5),
    Suite("tiering", "tiering.py", CLUSTER, 60),
    Suite("clouds", "clouds.py", CLUSTER, 150),
    Suite("recovery", "recovery.py", CLUSTER, 40),
    Suite("undo", "undo.py", LIGHT, 15),
    Suite("standby", "standby.py", CLUSTER, 60),
    Suite("upgrade", "upgrade.py --releases={releases}", ALONE - IDLE, 150),
    Suite("monitoring", "monitoring.py --releases={releases}", LIGHT, 15),
    Suite("overload", "overload.py", ALONE, 140),
    Suite("soak", "soak.py --minutes=1 --partitions=20 --disk=local --busy-machine", ALONE, 200, whole=True),
    Suite("compose", "compose.py", HEAVY, 60),
    Suite("chart", "chart.py --all --releases={releases}", CLUSTER, 180),
    Suite("kubernetes", "api_server.py", CLUSTER, 180),
)
# The weight and seconds of jobs that are unlike the rest of their suite. The first match applies.
COSTS = {
    "upgrade back standalone": (CLUSTER, 100),
    "upgrade back cluster": (ALONE - IDLE, 200),
    "memory (settings|stored state)": (LIGHT, 20),
    "reassignment kafka tool": (HEAVY, 120),
    "recovery (copy standalone|nested copy)": (LIGHT, 5),
    "memory mixed quick": (HEAVY, 40),
    # Deleting the files of thousands of partitions can take as long as the test.
    "memory mixed": (ALONE, 400),
    "monitoring (outages|logins_in_a_cluster)": (CLUSTER, 25),
    "monitoring ranking": (LIGHT, 30),
    "undo (purge|bound .*) cluster": (CLUSTER, 45),
    "applications share franz-go": (LIGHT, 15),
    "applications mirror.* cluster": (ALONE, 150),
    "applications (mirror|spark|flink|kafka tools)": (HEAVY, 120),
}
# The default jobs of each suite. A case joins them after ten passes on a loaded machine.
EVERY_CASE = ()
DEFAULT: dict[str, tuple[str, ...]] = {
    "harness": EVERY_CASE,
    "clients quick": EVERY_CASE,
    "groups": ("java consumer",),
    "differential quick": EVERY_CASE,
    "applications": (
        "mirror 4.4 cluster",
        "copy java-4 cluster",
        "share workers standalone",
        "share franz-go 1.21 standalone",
    ),
    "security": EVERY_CASE,
    "production": EVERY_CASE,
    "oauth": ("tokens librdkafka",),
    "schemas": ("serializers",),
    "quotas_and_racks": ("quotas",),
    "kill quick": EVERY_CASE,
    "failover": ("kill leader", "stop coordinator"),
    "terminal": ("escapes", "decoding"),
    "tiering": ("cluster restore",),
    "recovery": ("copy standalone", "nested copy"),
    "undo": ("group cluster", "commands standalone"),
    "upgrade": ("back cluster", "back standalone"),
    "monitoring": ("alerts", "prometheus", "console", "ranking", "place", "pause", "outages"),
}


def list_cases(words: list[str]) -> list[str]:
    """Returns none if the program cannot start."""
    try:
        return subprocess.check_output([*words, "--names"], text=True, timeout=LIMIT_MARGIN_SECONDS).splitlines()
    except (OSError, subprocess.SubprocessError) as error:
        print(f"cannot list the cases of {words[1]}: {error}", file=sys.stderr)
        return []


def jobs(suite: Suite, options: argparse.Namespace) -> Iterator[Command]:
    words = [str(INTERPRETERS.get(suite.program.name, PYTHON)), str(suite.program), f"--sq={options.sq.resolve()}"]
    words += [flag.format_map(vars(options)) for flag in suite.line.split()[1:]]
    chosen = EVERY_CASE if options.full else DEFAULT[suite.name]
    cases = () if suite.whole else chosen or list_cases(words)
    lines = {f"{suite.name} {case}": [*words, f"^{re.escape(case)}$"] for case in cases}
    # A program that names no cases runs whole, and so reports what it lacks.
    for name, line in (lines or {suite.name: words}).items():
        costs = (cost for pattern, cost in COSTS.items() if re.match(pattern, name))
        weight, seconds = next(costs, (suite.weight, suite.seconds))
        yield Command(name, line, weight, seconds, LIMIT_FACTOR * seconds + LIMIT_MARGIN_SECONDS)


def install(suites: list[Suite]) -> int:
    programs = sorted({suite.program for suite in suites if suite.program.name in INSTALLERS})
    failed = [program for program in programs if subprocess.call([PYTHON, program, "--install"])]
    for program in failed:
        print(f"FAILED: {program.name} --install: see its output above")
    return 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", nargs="*", type=re.compile, help="run only jobs that match one of these regexes")
    parser.add_argument("--full", action="store_true", help="select every case")
    parser.add_argument("--list", action="store_true", help="only print the names of the jobs")
    parser.add_argument("--install", action="store_true", help="only fetch and compile what the jobs need")
    parser.add_argument("--sq", type=Path, default=TOOLS.parent / "release" / "sq", help="binary under test")
    parser.add_argument("--releases", type=Path, default=TOOLS.parent / "releases", help=releases.HELP)
    parser.add_argument("--seed", type=int, default=1, help="seed of the records, requests and faults")
    # Only for `.ci/run full`, which has built the binaries from the code that the records are about.
    parser.add_argument("--resume", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args()
    by_name = {suite.name: suite for suite in SUITES}
    suites = list(SUITES) if options.full else [by_name[name] for name in DEFAULT]
    if options.install:
        return install(suites)
    selected = [job for suite in suites for job in jobs(suite, options)]
    for pattern in options.filters:
        if not any(pattern.search(job.name) for job in selected):
            parser.error(f"no selected job matches {pattern.pattern!r}; `--full --list` prints all jobs")
    if options.filters:
        selected = [job for job in selected if any(pattern.search(job.name) for pattern in options.filters)]
    if options.list:
        print(*(job.name for job in selected), sep="\n")
        return 0
    if not options.sq.is_file():
        parser.error(f"{options.sq} is missing; build sq, and name it with --sq")
    return run_queue(selected, SCRATCH, ROOT if options.resume else None)


if __name__ == "__main__":
    sys.exit(main())
