"""How a test waits and fails."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import AnyStr

TIMEOUT = 120.0
PANIC = "panicked at"


class CheckFailed(Exception):
    """A check failed or timed out."""


def expect(found: object, expected: object, what: str = "a value") -> None:
    if found != expected:
        raise CheckFailed(f"{what}: found {found!r:.500}, expected {expected!r:.500}")


def expect_in[AnyStr: (bytes, str)](text: AnyStr, part: AnyStr, count: int | None = None) -> None:
    """`part` must occur `count` times, or by default at least once."""
    found = text.count(part)
    if found != count and (count is not None or not found):
        raise CheckFailed(f"expected {'some' if count is None else count} of {part!r} in {text[-2000:]!r}")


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
