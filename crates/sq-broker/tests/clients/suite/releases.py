"""The releases whose clusters must upgrade."""

from pathlib import Path

from .checks import CheckFailed

# The feature level of each commit, newest first.
LEVELS = {"f87e95e9": 16, "0cba74f": 13, "60cb836": 8, "7521971": 4, "d767419": 0}
LATEST, *OLDER = LEVELS
# As its brokers report it, after `build_release` in .ci/install.sh has changed it.
LATEST_VERSION = "0.0.4"
HELP = "directory with a binary sq-COMMIT for each release"


def binary(directory: Path, commit: str) -> Path:
    path = directory / f"sq-{commit}"
    if not path.is_file():
        raise CheckFailed(f"{path} is missing; build sq at commit {commit}, and copy it there")
    return path.resolve()
