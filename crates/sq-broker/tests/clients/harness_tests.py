#!/usr/bin/env python3
"""Tests the queue of `process_tests.py`, that a broker's panic fails a test, and the checks of `soak.py`."""

import contextlib
import io
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from endurance import incidents, levels
from endurance.ledger import Ledger
from endurance.report import Report
from process_tests import DEPLOY, HEAVY, LIGHT, SUITES
from suite.broker import Broker, BrokerFailed
from suite.checks import TIMEOUT, wait_until
from suite.clients import HERE
from suite.cluster import Cluster
from suite.deployment import Deployment
from suite.dev_cluster import DevCluster
from suite.jobs import TimingSensitive, argument_parser, run_job, run_jobs
from suite.metrics import Metrics
from suite.scheduler import CAPACITY, Command, startable
from suite.secured import Secured

# Tools and measurements, and the tests that .ci/release runs.
NOT_QUEUED = {
    "process_tests",
    "install",
    "make_fixtures",
    "reference",
    "command_speed",
    "lag_speed",
    "mirror_speed",
    "quotas_and_racks_speed",
    "restart_speed",
    "binary",
    "image",
}
PANIC_LINES = "thread 'tokio-runtime-worker' (7) panicked at src/task.rs:1:1:\nplanted"
REPORTED = "panicked at src/task.rs:1:1: planted"


def shell(name: str, script: str, limit_seconds: float = TIMEOUT) -> Command:
    return Command(name, ["bash", "-c", script], CAPACITY, 1, limit_seconds)


def queue(directory: Path, *commands: Command) -> tuple[int, list[str]]:
    """Returns the exit code and the summary. The queue handles signals, so it needs a process of its own."""
    program = f"from suite.scheduler import *; raise SystemExit(run_queue({commands!r}, Path()))"
    words, env = [sys.executable, "-c", program], os.environ | {"PYTHONPATH": str(HERE)}
    done = subprocess.run(
        words, cwd=directory, env=env, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT, check=False
    )
    return done.returncode, re.findall(r"(?m)^(?:FAILED|\d+ passed).*", done.stdout)


def test_programs(_sq: Path, _directory: Path) -> None:
    programs = {path.stem for each in (HERE, DEPLOY) for path in each.glob("*.py") if "__main__" in path.read_text()}
    difference = (programs - NOT_QUEUED) ^ {suite.program.stem for suite in SUITES}
    assert not difference, f"SUITES in process_tests.py is wrong about {difference}"


def test_order(_sq: Path, _directory: Path) -> None:
    light, heavy, longest = (Command("", [], *cost, TIMEOUT) for cost in ((LIGHT, 1), (HEAVY, 2), (HEAVY, 3)))
    assert startable([light, longest, heavy], CAPACITY) == longest
    assert startable([heavy, light], CAPACITY - HEAVY) == light
    assert startable([heavy], CAPACITY - HEAVY) is None


def test_failures(_sq: Path, directory: Path) -> None:
    scripts = {
        "check": "echo 'case: FAILED: a record is lost'; echo '0 passed, 1 failed'; exit 1",
        "round": "echo 'round 1: FAILED'; echo '    a gap'; exit 1",
        "crash": "echo 'no module' >&2; exit 3",
        "good": "true",
    }
    summary = [
        "FAILED: check: a record is lost",
        "FAILED: round: round 1: FAILED a gap",
        "FAILED: crash: exit code 3: no module",
        "1 passed, 3 failed",
    ]
    assert queue(directory, *(shell(*each) for each in scripts.items())) == (1, summary)
    assert queue(directory, shell("good", "true")) == (0, ["1 passed, 0 failed"])


def test_kill(_sq: Path, directory: Path) -> None:
    # Every child inherits the lock. `set -m` gives it a process group of its own.
    lock, child = "exec 3>lock; flock --shared 3", "set -m; sleep 600 &"
    commands = (
        shell("leak", f"{lock}; {child}"),
        # It would succeed if it outlived any one of its children.
        shell("hang", f"{lock}; setsid sleep 600 & {child * 50} wait -n; true", limit_seconds=1),
        shell("signal", f"{lock}; {child} kill $PPID; wait"),
        shell("last", "true"),
    )
    summary = ["FAILED: hang: over its limit of 1 s", "FAILED: signal: interrupted", "FAILED: last: not started"]
    result = queue(directory, *commands)
    assert result == (1, [*summary, "1 passed, 3 failed"]), result
    wait_until(lambda: not subprocess.call(["flock", "--nonblock", directory / "lock", "true"]), "no child is left")


def panicking(sq: Path, directory: Path) -> Path:
    """Returns an sq that logs a panic at its first start only, and works as usual."""
    path = directory / "panicking-sq"
    once = f'mkdir "$0.started" 2>/dev/null && echo {shlex.quote(PANIC_LINES)} >&2'
    path.write_text(f'#!/bin/sh\n{once}\nexec {shlex.quote(str(sq))} "$@"\n')
    path.chmod(0o755)
    return path


def restart_member(sq: Path, directory: Path) -> None:
    with contextlib.closing(Cluster(sq, directory / "nested")) as cluster:
        cluster.kill(cluster.add())
        cluster.start(1)


def restart_secured(sq: Path, directory: Path) -> None:
    with Secured(sq, directory) as secured:
        secured.start()
        secured.brokers.kill(1)
        secured.start()


def miss_timing(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory):
        raise TimingSensitive("too slow")


def check_job_fails(job: Callable[[Path, Path], None], sq: Path, directory: Path) -> None:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        error = run_job("planted", partial(job, panicking(sq, directory)))
    assert str(error).removesuffix("\ntoo slow").endswith(REPORTED), output.getvalue()
    assert not isinstance(error, TimingSensitive), "a second run would hide the panic"
    shutil.rmtree(re.findall("logs and data: (.*)", output.getvalue())[0])


def check_stop_fails(broker: Broker) -> None:
    """`run.py` and `kill.py` pass only after their broker has stopped."""
    broker.kill()
    broker.start()
    try:
        broker.stop()
    except BrokerFailed as error:
        assert "panicked at" in str(error) and str(error).endswith("planted"), error
    else:
        raise AssertionError("the panic was not noticed")
    # It would fail this test too.
    broker.log_path.unlink()


def test_panic_in_run_and_kill(sq: Path, directory: Path) -> None:
    broker = Broker(str(panicking(sq, directory)), directory / "data", directory / "sq.log")
    try:
        check_stop_fails(broker.start())
    finally:
        broker.discard()


def test_panic_under_sq_dev(sq: Path, directory: Path) -> None:
    cluster = DevCluster(sq, directory, 2)
    try:
        cluster.start()
        # `sq dev` starts its brokers itself, and must forward their standard error.
        (pid,) = re.findall(r"broker 2 pid (\d+)", (directory / "sq.out").read_text())
        Path(f"/proc/{pid}/fd/2").write_text(f"{PANIC_LINES}\n")
        check_stop_fails(cluster)
    finally:
        cluster.discard()


def soak_failures(check: Callable[[Report], object]) -> str:
    report = Report()
    with contextlib.redirect_stdout(io.StringIO()):
        check(report)
    return "\n".join(report.failures())


def test_soak_records(_sq: Path, _directory: Path) -> None:
    def read(log: str, report: Report) -> None:
        """Each word of `log` names a record and its offset."""
        ledger, partition = Ledger(report), ("topic", 0)
        values = {name: ledger.link(partition) for name in "abc"} | {"u": ledger.unordered(partition)}
        values |= {"x": ledger.link(partition, pending={}), "d": values["b"][:-1]}
        for word in log.split():
            ledger.read(partition, int(word[1]), values[word[0]])
        ledger.check_end()

    for log in ("a0 b1 c2 u3", "u0 a1 b2 a1 b2 u3 c5"):
        assert not soak_failures(partial(read, log)), log
    wrong = {
        "b1 c2 u3": "a lost",
        "a0 c2 u3": "a lost",
        "a0 b1 b2 c3 u4": "repeated",
        "a0 b1 c1 u2": "at offset 1",
        "a0 b1 u2": "never read",
        "a0 b1 c2": "never read",
        "a0 b1 c2 u3 x4": "an aborted record was read",
        "a0 d1 c2 u3": "damaged",
    }
    for log, failure in wrong.items():
        assert failure in soak_failures(partial(read, log)), log
    assert "two acceptances" in soak_failures(lambda report: list(map(Ledger(report).confirm_accepted, (1, 2, 1))))


def test_soak_levels(_sq: Path, _directory: Path) -> None:
    def judge(name: str, *cycles: list[float]) -> str:
        lowest = [levels.lowest([{(name, "all"): value} for value in cycle]) for cycle in cycles]
        return soak_failures(partial(levels.judge, lowest))

    for name in levels.TOLERANCES:
        assert not judge(name, [100], [1000], [9000, 0, 1000]), name
        assert "grew" in judge(name, [1000], [2000], [7000 if name in (levels.P50, levels.P99) else 3000]), name
        assert "not measured" in judge(name, [0], [0], [0]), name


def test_soak_incidents(sq: Path, directory: Path) -> None:
    with contextlib.closing(Cluster(sq, directory, flags=("--http=127.0.0.1:0",))) as cluster:
        cluster.form(3)
        text = cluster.metrics(1)

    def find(later: str) -> list[incidents.Incident]:
        return list(incidents.find(1, (1, 2, 3), Metrics(text), Metrics(later)))

    assert not find(text)
    faults = None, incidents.Fault(2, is_controller=False), incidents.Fault(3, is_controller=True)
    explained = {
        (incidents.DOWN, '{peer="2"}'): [False, True, False],
        (incidents.EVICTION, '{peer="3"}'): [False, False, True],
        (incidents.FAILOVER, ""): [False, True, True],
        (incidents.EXPIRY, ""): [False, False, True],
        (incidents.STALL, ""): [False, False, False],
    }
    for (kind, labels), expected in explained.items():
        (incident,) = find(f"{text}{incidents.COUNTERS[kind]}{labels} 7\n")
        assert (incident.amount, list(map(incident.is_explained_by, faults))) == (7, expected), incident

    def find_without(name: str, report: Report) -> None:
        with report.catching("a scrape"):
            find(text.replace(name, "sq_renamed"))

    for name in incidents.COUNTERS.values():
        assert "is missing" in soak_failures(partial(find_without, name)), name


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    options = parser.parse_args()
    if options.jobs != 1:
        parser.error("the tests capture the standard output, so --jobs must be 1")
    tests = {name.removeprefix("test_"): test for name, test in globals().items() if name.startswith("test_")}
    for job in (restart_member, restart_secured, miss_timing):
        tests[f"panic_and_{job.__name__}"] = partial(check_job_fails, job)
    return run_jobs({name: partial(test, options.sq.resolve()) for name, test in tests.items()}, options)


if __name__ == "__main__":
    sys.exit(main())
