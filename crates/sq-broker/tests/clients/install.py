#!/usr/bin/env python3
"""Installs the clients that the suite runs, with nothing but Python's standard library.

Everything is put below `target/clients`, except for Debian's kcat, for which it has to be root. Go, Java, Maven and
Node.js must be installed already. What is there already, in the same version, is left as it is.
"""

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import time
import venv

from suite import maven
from suite.clients import GO_CLIENT, GO_SHARE_WORKERS, HERE, PYTHON, ROOT, TOOLS

JAVA_CLIENT = "org.apache.kafka:kafka-clients:4.4.0"
CONNECT_VERSION = "3.9.1"
APT = {"kcat": "kcat"}
# pip records its interpreter's path, and `TOOLS` may be a link to a cache that outlives this checkout.
PIP = (TOOLS.resolve() / PYTHON.relative_to(TOOLS), "-m", "pip", "--quiet", "--disable-pip-version-check")
TRIES = 3
TIMEOUT = 600


def run(*command, **more):
    """Runs a command; downloads fail at times, so it is tried a few times."""
    for attempt in range(1, TRIES + 1):
        try:
            subprocess.run(command, check=True, stdin=subprocess.DEVNULL, timeout=TIMEOUT, **more)
            return
        except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
            if attempt == TRIES:
                raise
            print(f"try {attempt} of {TRIES}: {error}", flush=True)
            time.sleep(5 * attempt)


def once(name, *inputs):
    """Whether the step `name` has to be done: it has not been, or an input has changed since."""
    stamp = TOOLS / f"{name}.stamp"
    digest = hashlib.sha256(b"\0".join(inputs)).hexdigest()
    if stamp.exists() and stamp.read_text() == digest:
        return None
    # An interrupted step must not pass for the previous one.
    stamp.unlink(missing_ok=True)

    def done():
        stamp.write_text(digest)

    return done


def system_packages():
    missing = sorted({package for tool, package in APT.items() if shutil.which(tool) is None})
    if not missing:
        return
    environment = dict(os.environ, DEBIAN_FRONTEND="noninteractive")
    print(f"installing {' '.join(missing)}", flush=True)
    run("apt-get", "update", "-q", env=environment, stdout=subprocess.DEVNULL)
    run("apt-get", "install", "-y", "-q", *missing, env=environment, stdout=subprocess.DEVNULL)


def python_clients():
    requirements = HERE / "requirements.txt"
    done = once("python", requirements.read_bytes(), sys.version.encode())
    if done:
        venv.create(TOOLS.resolve() / "venv", with_pip=True, clear=True)
        run(*PIP, "install", "--requirement", requirements)
        done()


def old_kafka_python() -> None:
    packages, folder = ("kafka-python==2.0.2", "six==1.17.0"), TOOLS / "old-kafka-python"
    done = once("old-kafka-python", *map(str.encode, packages))
    if done:
        run(*PIP, "install", "--upgrade", "--target", folder, *packages)
        # Its own copy of six does not import on Python 3.12 or later.
        shutil.copy(folder / "six.py", folder / "kafka" / "vendor")
        done()


def quixstreams() -> None:
    requirements = HERE / "programs" / "requirements.txt"
    done = once("quixstreams", requirements.read_bytes(), sys.version.encode())
    if done:
        venv.create(TOOLS.resolve() / "quixstreams", clear=True)
        pip = (*PIP, "--python", TOOLS.resolve() / "quixstreams")
        run(*pip, "install", "--requirement", requirements)
        done()


def connect() -> None:
    """Installs Connect in `connect/lib`, and its Java client alone in `java-3/lib`."""
    artifacts = [f"org.apache.kafka:connect-{name}:{CONNECT_VERSION}" for name in ("runtime", "file")]
    maven.fetch("connect", [*artifacts, "org.slf4j:slf4j-reload4j:1.7.36"], TOOLS)
    maven.fetch("java-3", [f"org.apache.kafka:kafka-clients:{CONNECT_VERSION}"], TOOLS)


def java_client():
    sources = (HERE / "clients/java/SqClient.java", HERE / "members/SqMember.java", HERE / "programs/SqCopy.java")
    maven.compile_program(sources, maven.fetch("java", [JAVA_CLIENT], TOOLS))


def node_client():
    manifest = HERE / "clients" / "kafkajs" / "package.json"
    done = once("node", manifest.read_bytes())
    if done:
        folder = TOOLS / "node"
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        shutil.copy(manifest, folder)
        run("npm", "install", "--silent", "--no-audit", "--no-fund", "--no-package-lock", cwd=folder)
        done()


def go_clients() -> None:
    if shutil.which("go") is None:
        sys.exit("the Go clients need Go 1.27 or later, and `go` is not on PATH; install Go and run this again")
    # An older Go then names the version that it lacks, instead of downloading it. Go rebuilds only what changed.
    environment = dict(os.environ, GOTOOLCHAIN="local", CGO_ENABLED="0")
    flags = ("-buildvcs=false", "-trimpath")
    programs = [("go", ".", GO_CLIENT), *((name, "./share", path) for name, path in GO_SHARE_WORKERS.items())]
    for module, package, path in programs:
        command = ("go", "build", *flags, f"-modfile={module}.mod", "-o", path.resolve(), package)
        run(*command, cwd=HERE / "clients" / "go", env=environment)


def rust_client():
    # With the whole workspace's features, librdkafka is compiled once for this and for all else in `.ci/run`.
    run("cargo", "build", "--quiet", "--locked", "--workspace", "--bin", "sq-client-rdkafka", cwd=ROOT)


def main():
    TOOLS.resolve().mkdir(parents=True, exist_ok=True)
    clients = (python_clients, old_kafka_python, java_client, node_client, go_clients, rust_client)
    steps = {step.__name__: step for step in (system_packages, *clients, connect, quixstreams)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", nargs="*", default=steps, help=f"run only these of {', '.join(steps)}")
    parser.add_argument("--skip", action="append", default=[], metavar="STEP", help="leave out a step; may be repeated")
    options = parser.parse_args()
    if unknown := {*options.steps, *options.skip} - set(steps):
        parser.error(f"no step is named {min(unknown)}; the steps are {', '.join(steps)}")
    for step in (steps[name] for name in steps if name in options.steps and name not in options.skip):
        began = time.monotonic()
        step()
        print(f"{step.__name__}: {time.monotonic() - began:.0f} s", flush=True)


if __name__ == "__main__":
    main()
