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


def argument_parser(description: str | None, jobs: int) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("filters", nargs="*", help="run only tests whose name matches one of these regexes")
    parser.add_argument("--sq", type=Path, default=TOOLS.parent / "release" / "sq", help="binary under test")
    parser.add_argument("--nodes", type=int, default=1, help="brokers per test")
    parser.add_argument("--jobs", type=int, default=jobs, help="tests to run in parallel")
    return parser


def run_job(name: str, job: Job) -> bool:
    directory = Path(tempfile.mkdtemp(prefix=f"run-{name.replace(' ', '-')}-", dir=TOOLS))
    started = time.monotonic()
    try:
        job(directory)
    except Exception as error:  # noqa: BLE001 (one failure must not hide the other results)
        reason = str(error) if isinstance(error, CheckFailed) else traceback.format_exc()
        print(f"{name}: FAILED: {reason}\n    logs and data: {directory}", flush=True)
        return False
    shutil.rmtree(directory)
    print(f"{name}: ok, {time.monotonic() - started:.0f} s", flush=True)
    return True


def run_jobs(jobs: Mapping[str, Job], options: argparse.Namespace) -> int:
    """Prints a line per test and the totals. Returns the exit code; running no test is a failure."""
    names = [name for name in jobs if re.search("|".join(options.filters), name)]
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(lambda name: run_job(name, jobs[name]), names))
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return 0 if results and all(results) else 1
