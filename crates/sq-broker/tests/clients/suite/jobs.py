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

from .clients import TOOLS
from .deployment import CheckFailed

Job = Callable[[Path], None]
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
    return parser


def run_job(name: str, job: Job) -> Exception | None:
    directory = Path(tempfile.mkdtemp(prefix=f"run-{name.replace(' ', '-')}-", dir=TOOLS))
    started = time.monotonic()
    try:
        job(directory)
    except Exception as error:  # noqa: BLE001 (one failure must not hide the other results)
        reason = str(error) if isinstance(error, CheckFailed) else traceback.format_exc()
        print(f"{name}: FAILED: {reason}\n    logs and data: {directory}", flush=True)
        return error
    shutil.rmtree(directory)
    print(f"{name}: ok, {time.monotonic() - started:.0f} s", flush=True)
    return None


def run_jobs(jobs: Mapping[str, Job], options: argparse.Namespace) -> int:
    """Prints a line per test and the totals. Returns the exit code; running no test is a failure."""
    names = [name for name in jobs if re.search("|".join(options.filters), name)]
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
