"""Runs an `sq` command to its end, and checks how it ended."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from .checks import PANIC, TIMEOUT, CheckFailed


def run_sq(
    binary: Path | str,
    *words: object,
    fails: bool = False,
    lines: str = "",
    cwd: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> subprocess.CompletedProcess[str]:
    """The command gets `lines` as its input. It must succeed unless it `fails`, and must not panic."""
    command = [str(binary), *map(str, words)]
    env = {**os.environ, **(variables or {})}
    result = subprocess.run(
        command, input=lines, cwd=cwd, env=env, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False
    )
    if bool(result.returncode) != fails or PANIC in result.stderr:
        raise CheckFailed(f"{' '.join(command)} exited with {result.returncode}: {result.stderr}")
    return result
