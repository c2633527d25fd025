"""How a test waits and fails."""

import time
from collections.abc import Callable
from pathlib import Path

TIMEOUT = 120.0
PANIC = "panicked at"


class CheckFailed(Exception):
    """A check failed or timed out."""


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise CheckFailed(f"timed out after {TIMEOUT:.0f} s waiting until {what}")
        time.sleep(0.1)


def find_panic(directory: Path) -> str | None:
    """Describes the first panic in any log below `directory`. A broker survives the panic of a task."""
    for path in sorted(directory.rglob("*.log")):
        log = path.read_bytes() if path.is_file() else b""
        if (start := log.find(PANIC.encode())) >= 0:
            # The message follows the line with the location.
            lines = log[start : start + 500].decode(errors="replace").splitlines()
            return f"{path.relative_to(directory)}: {' '.join(lines[:2])}"
    return None
