"""Runs commands from one queue: the longest first, and as many at once as their weights allow. Needs Linux."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import textwrap
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from .clients import ROOT
from .jobs import file_name

# The total weight that two cores can run without causing timeouts.
CAPACITY = 6
POLL_SECONDS = 0.1
SHOWN_LINES = 60


@dataclass(frozen=True)
class Command:
    name: str
    words: Sequence[str]
    weight: int
    expected_seconds: float
    limit_seconds: float


def startable(waiting: Iterable[Command], free: int) -> Command | None:
    return max((each for each in waiting if each.weight <= free), key=lambda each: each.expected_seconds, default=None)


def session_processes(session: int) -> set[int]:
    """Its live processes and their descendants. `sq dev` leaves the process group, and Chromium the session."""
    found, parents = set(), {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            state, parent, _, owner = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[:4]
            if state != b"Z":
                parents[pid] = int(parent)
                if int(owner) == session:
                    found.add(pid)
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found


class Run:
    """A started command, in a session of its own."""

    def __init__(self, command: Command, logs: Path) -> None:
        self.command, self._started = command, time.monotonic()
        self._log = logs / f"{file_name(command.name)}.txt"
        # The shell reports a missing program like any other failure.
        words = ["sh", "-c", 'exec "$@"', "sh", *command.words]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def is_over(self) -> bool:
        # The process is not reaped yet, so that its id still names the session.
        has_exited = os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return bool(has_exited) or self._is_late()

    def _is_late(self) -> bool:
        return time.monotonic() - self._started > self.command.limit_seconds

    def kill(self) -> None:
        killed: set[int] = set()
        while pids := session_processes(self._process.pid) - killed:
            # The command goes first, or it could see its children end and exit with success.
            for pid in sorted(pids, key=lambda pid: pid != self._process.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            killed |= pids

    def finish(self, is_interrupted: bool) -> str | None:
        """Kills what is left, and prints the result. Returns the reason of a failure."""
        self.kill()
        before, code, after = os.times(), self._process.wait(), os.times()
        cpu_seconds = after.children_user + after.children_system - before.children_user - before.children_system
        times = f"{time.monotonic() - self._started:.0f} s, {cpu_seconds:.0f} s of CPU"
        print(f"{self.command.name}: {'failed' if code else 'ok'}, {times}", flush=True)
        if not code:
            return None
        output = self._log.read_text(errors="replace").strip()
        tail = output.splitlines()[-SHOWN_LINES:]
        details = [*tail, f"output: {self._log}", f"command: {shlex.join(self.command.words)}"]
        print(textwrap.indent("\n".join(details), "    "), flush=True)
        if code == -signal.SIGKILL and self._is_late():
            return f"over its limit of {self.command.limit_seconds:.0f} s"
        if code == -signal.SIGKILL and is_interrupted:
            return "interrupted"
        # Some programs put the reason on the next line.
        if reported := re.search(r"FAILED: (.+)", output) or re.search(r"(?m)^(.*FAILED.*\n.*)", output):
            return " ".join(reported[1].split())[:300]
        return ": ".join([f"exit code {code}", *tail[-1:]])[:300]


def ask_records(checkout: Path, action: str, command: Command) -> bool:
    return not subprocess.call(["bash", ROOT / ".ci/passed", action, command.name, *command.words], cwd=checkout)


def run_queue(commands: Sequence[Command], logs: Path, resume_in: Path | None = None) -> int:
    """Ends with each failure and the totals, also after a signal. Returns the exit code.

    `resume_in` names a checkout. The commands that have passed on its code are skipped, and new passes are recorded.
    """
    if resume_in:
        total = len(commands)
        commands = [command for command in commands if not ask_records(resume_in, "has", command)]
        print(f"skipping {total - len(commands)} of {total} jobs, which have passed on this code", flush=True)
    logs.mkdir(parents=True, exist_ok=True)
    waiting, running, signals = list(commands), list[Run](), list[int]()
    failures: list[tuple[str, str]] = []
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: signals.append(received))
    try:
        while running or (waiting and not signals):
            free = CAPACITY - sum(run.command.weight for run in running)
            if not signals and (command := startable(waiting, free)):
                waiting.remove(command)
                running.append(Run(command, logs))
            elif over := next((run for run in running if signals or run.is_over()), None):
                running.remove(over)
                if reason := over.finish(bool(signals)):
                    failures.append((over.command.name, reason))
                elif resume_in:
                    ask_records(resume_in, "add", over.command)
            else:
                time.sleep(POLL_SECONDS)
    finally:
        for run in running:
            run.kill()
    failures += [(command.name, "not started") for command in waiting]
    for name, reason in failures:
        print(f"FAILED: {name}: {reason}")
    print(f"{len(commands) - len(failures)} passed, {len(failures)} failed")
    return 1 if failures else 0
