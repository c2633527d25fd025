"""Builds librdkafka's test runner from the sources in the rdkafka-sys crate."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from install import once, run
from suite.clients import ROOT, TOOLS

# Before raising this, check that the new tests contact no address but the broker under test.
VERSION = "2.16.0"
BUILD = TOOLS / "librdkafka"
CONFIGURE = (
    "--disable-optimization --disable-debug-symbols --disable-ssl --disable-gssapi --disable-curl "
    "--disable-lz4-ext --enable-zlib --enable-zstd --no-download"
)
# Tests of client statistics skip themselves without RapidJSON.
HEADERS = {"zlib.h": "zlib1g-dev", "zstd.h": "libzstd-dev", "rapidjson/schema.h": "rapidjson-dev"}


def find_sources() -> Path:
    metadata = subprocess.check_output(["cargo", "metadata", "--quiet", "--locked", "--format-version=1"], cwd=ROOT)
    (crate,) = (package for package in json.loads(metadata)["packages"] if package["name"] == "rdkafka-sys")
    if not crate["version"].endswith(f"+{VERSION}"):
        sys.exit(f"the test selection is for librdkafka {VERSION}, but rdkafka-sys is {crate['version']}")
    return Path(crate["manifest_path"]).parent / "librdkafka"


def install_headers() -> None:
    missing = [package for header, package in HEADERS.items() if not Path("/usr/include", header).exists()]
    if missing:
        print(f"installing {' '.join(missing)}", flush=True)
        environment = dict(os.environ, DEBIAN_FRONTEND="noninteractive")
        run("apt-get", "update", "-q", env=environment, stdout=subprocess.DEVNULL)
        run("apt-get", "install", "-y", "-q", *missing, env=environment, stdout=subprocess.DEVNULL)


def build() -> None:
    """Does nothing if the runner is up to date."""
    done = once("librdkafka", VERSION.encode(), CONFIGURE.encode())
    if not done:
        return
    install_headers()
    print(f"building the test runner of librdkafka {VERSION}", flush=True)
    shutil.rmtree(BUILD, ignore_errors=True)
    shutil.copytree(find_sources(), BUILD)
    make = f"make -j{len(os.sched_getaffinity(0))}"
    for command in (f"bash ./configure {CONFIGURE}", f"{make} libs", f"{make} -C tests build"):
        result = subprocess.run(command.split(), cwd=BUILD, capture_output=True, text=True, check=False)
        if result.returncode:
            sys.exit(f"{command} failed:\n{result.stdout[-2000:]}{result.stderr[-2000:]}")
    done()
