"""Runs independent tests in parallel, each in its own scratch directory."""

import argparse
import re
import shutil
import tempfile
import time
import traceback
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .checks import CheckFailed, find_panic
from .clients import TOOLS

Job = Callable[[Path], None]
# Not in `TOOLS`, which other checkouts may share.
SCRATCH = TOOLS.parent / "ci" / "process-tests"
# More failures than this are not chance.
MAX_RERUNS = 3


class TimingSensitive(CheckFailed):
    """A failure of a third-party test that a busy machine can cause. The test runs once more, alone."""


def argument_parser(description: str | None, jobs: int) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("filters", nargs="*", help="run only tests whose name matches one of these regexes")
    parser.add_argument("--sq", type=Path, default=TOOLS.parent / "release" / "sq", help="binary under test")
    parser.add_argument("--nodes", type=int, default=1, help="brokers per test")
    parser.add_argument("--jobs", type=int, default=jobs, help="tests to run in parallel")
    parser.add_argument("--names", action="store_true", help="only print the names of the tests")
    return parser


def file_name(name: str) -> str:
    return re.sub(r"[^\w.]+", "-", name)


def scratch_directory(name: str) -> Path:
    SCRATCH.mkdir(parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(prefix=f"{file_name(name)}-", dir=SCRATCH))


def run_job(name: str, job: Job) -> CheckFailed | None:
    """The test also fails if a log in its directory has a panic."""
    directory, started, error = scratch_directory(name), time.monotonic(), None
    try:
        job(directory)
    except CheckFailed as failed:
        error = failed
    except Exception as other:  # noqa: BLE001 (one failure must not hide the other results)
        error = CheckFailed(f"{other!r:.300}\n{traceback.format_exc()}")
    if panic := find_panic(directory):
        error = CheckFailed(f"{panic}\n{error}" if error else panic)
    if error:
        print(f"{name}: FAILED: {error}\n    logs and data: {directory}", flush=True)
        return error
    shutil.rmtree(directory)
    print(f"{name}: ok, {time.monotonic() - started:.0f} s", flush=True)
    return None


def run_jobs(jobs: Mapping[str, Job], options: argparse.Namespace) -> int:
    """Prints a line per test and the totals. Returns the exit code; running no test is a failure."""
    names = [name for name in jobs if re.search("|".join(options.filters), name)]
    if options.names:
        print(*names, sep="\n")
        return 0
    with ThreadPoolExecutor(options.jobs) as pool:
        errors = dict(zip(names, pool.map(lambda name: run_job(name, jobs[name]), names), strict=True))
    reruns = [name for name, error in errors.items() if isinstance(error, TimingSensitive)]
    if len(reruns) <= MAX_RERUNS:
        for name in reruns:
            print(f"{name}: running again, alone", flush=True)
            errors[name] = run_job(name, jobs[name])
    failed = sum(error is not None for error in errors.values())
    print(f"{len(errors) - failed} passed, {failed} failed")
    return 0 if errors and not failed else 1
