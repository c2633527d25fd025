"""The releases whose clusters must upgrade one broker at a time."""

from pathlib import Path

from .checks import CheckFailed

# The feature level of each commit, newest first.
LEVELS = {"f87e95e9": 16, "0cba74f": 13, "60cb836": 8, "7521971": 4, "d767419": 0}
# From 0.1.4 on, a broker reports its own version, which `build_release` in .ci/install.sh changes to 0.0.N.
VERSIONS = {"f87e95e9": "0.0.4", "0cba74f": "0.1.3", "60cb836": "0.1.2", "7521971": "0.1.1", "d767419": "0.1.0"}
LATEST, *_, OLDEST = LEVELS
HELP = "directory with a binary sq-COMMIT for each release"


def binary(directory: Path, commit: str) -> Path:
    path = directory / f"sq-{commit}"
    if not path.is_file():
        raise CheckFailed(f"{path} is missing; build sq at commit {commit}, and copy it there")
    return path.resolve()
