"""Fetches pinned Java libraries with Maven, and compiles programs against them."""

import fcntl
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from .checks import CheckFailed
from .clients import TOOLS

# Short-lived programs start sooner without the optimizing compiler.
JAVA = ("java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
COPY_GOAL = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"
DOWNLOAD_TRIES = 3
POM = """<project><modelVersion>4.0.0</modelVersion>
<groupId>sq</groupId><artifactId>tests</artifactId><version>0</version>
<dependencies>{}</dependencies></project>
"""
DEPENDENCY = "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"


@contextmanager
def _rebuilding(directory: Path, inputs: str) -> Iterator[bool]:
    """Yields whether `directory` has to be built, because it was not yet built from `inputs`. It is then empty."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    stamp = directory / "inputs.stamp"
    with directory.with_name(f"{directory.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        is_outdated = not stamp.exists() or stamp.read_text() != inputs
        if is_outdated:
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
        yield is_outdated
        if is_outdated:
            stamp.write_text(inputs)


def _run(*command: object, cwd: Path, tries: int = 1) -> None:
    if shutil.which(str(command[0])) is None:
        raise CheckFailed(f"{command[0]} is not on PATH; install Maven and a JDK")
    for attempt in range(tries):
        time.sleep(5 * attempt)
        result = subprocess.run(list(map(str, command)), cwd=cwd, capture_output=True, text=True, check=False)
        if not result.returncode:
            return
    raise CheckFailed(f"{command[0]} failed in {cwd}:\n{(result.stdout + result.stderr)[-3000:]}")


def fetch(name: str, artifacts: Sequence[str], parent: Path = TOOLS / "maven") -> str:
    """Fetches each `group:artifact:version` and its dependencies, once. Returns their class path."""
    directory = parent / name
    pom = POM.format("\n".join(DEPENDENCY.format(*artifact.split(":")) for artifact in artifacts))
    with _rebuilding(directory, pom) as is_outdated:
        if is_outdated:
            (directory / "pom.xml").write_text(pom)
            flags = ("-B", "-q", "-U", "-DincludeScope=runtime", "-DoutputDirectory=lib")
            _run("mvn", *flags, COPY_GOAL, cwd=directory, tries=DOWNLOAD_TRIES)
    return f"{directory}/lib/*"


def compile_program(sources: Sequence[Path], class_path: str) -> str:
    """Compiles against the result of `fetch`, once, and fails on any lint. Returns the class path that runs it."""
    # Other libraries replace the whole parent, and so these classes.
    directory = Path(class_path).parents[1] / "classes"
    # The path lint is about the manifests of the libraries.
    flags = ("-Xlint:all,-path", "-Werror", "-proc:none")
    compiler = Path(shutil.which("javac") or "javac").resolve()
    inputs = (str(compiler), *flags, *(source.read_text() for source in sources))
    with _rebuilding(directory, "\n".join(inputs)) as is_outdated:
        if is_outdated:
            _run("javac", *flags, "-d", directory, "-cp", class_path, *sources, cwd=directory)
    return f"{directory}:{class_path}"
