"""Tests a release binary, which may run under an emulator: it must serve kcat, and open every fixture.

Needs kcat. The fixtures name their brokers' ports, so the test runs in a network namespace of its own.
"""

import argparse
import json
import re
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import sandbox
from engine import REPOSITORY, TIMEOUT, run, wait_for

FIXTURES = REPOSITORY / "crates/sq-broker/tests/fixtures"
# Some fixtures have ACLs and a cluster secret, and all of them age.
SETTINGS = ["security.allow_weaker_than_cluster=true", "topic.retention.ms=-1"]


def kcat(address: str, *arguments: str, stdin: str = "") -> str:
    command = ["kcat", "-q", "-m", str(TIMEOUT), "-b", address, "-X", "check.crcs=true", *arguments]
    return run("timeout", str(TIMEOUT), *command, stdin=stdin)


@contextmanager
def serve(sq: Sequence[str], brokers: dict[Path, list[str]]) -> Iterator[str]:
    """Runs a broker with the given settings on each data directory, and yields the address of the first."""
    processes: dict[Path, subprocess.Popen[bytes]] = {}

    def address(log: Path) -> str | None:
        # A broker that has exited may keep the others from a quorum.
        for path, process in processes.items():
            assert process.poll() is None, path.read_text()
        found = re.search(r"(?m)^sq listens on (\S+)", log.read_text())
        return found[1] if found else None

    try:
        for data, settings in brokers.items():
            flags = [f"--data-dir={data}", "--listen=127.0.0.1:0", *(f"--set={each}" for each in SETTINGS + settings)]
            with data.with_suffix(".log").open("w") as log:
                processes[Path(log.name)] = subprocess.Popen([*sq, "serve", *flags], stdout=log, stderr=log)
        addresses = [wait_for(partial(address, log), "the broker listens") for log in processes]
        yield str(addresses[0])
        for process in processes.values():
            process.send_signal(signal.SIGTERM)
        for path, process in processes.items():
            assert process.wait(TIMEOUT) == 0 and "panicked" not in path.read_text(), path.read_text()
    finally:
        for process in processes.values():
            process.kill()
            process.wait()


def test_client(sq: Sequence[str], directory: Path) -> None:
    codecs = ["none", "gzip", "snappy", "lz4", "zstd"]
    lines = {codec: "".join(f"{codec} {number:0100}\n" for number in range(1000)) for codec in codecs}
    with serve(sq, {directory / "data": []}) as address:
        for codec in codecs:
            kcat(address, "-P", "-t", "demo", "-p", "0", "-z", codec, stdin=lines[codec])
    with serve(sq, {directory / "data": []}) as address:
        assert kcat(address, "-C", "-t", "demo", "-e") == "".join(lines.values())
        assert run(*sq, "consume", "demo", "-b", address) == "".join(lines.values())


def sent_offsets(topic: dict[str, Any]) -> Iterator[str]:
    for index, partition in enumerate(topic["partitions"]):
        for batch in partition["batches"]:
            last_offset_delta = int.from_bytes(bytes.fromhex(batch["hex"])[23:27])
            for offset in range(max(batch["offset"], partition["start"]), batch["offset"] + last_offset_delta + 1):
                yield f"{index}:{offset}"


def test_fixture(archive: Path, sq: Sequence[str], directory: Path) -> None:
    """Reads each topic with its checksums, and compares the offsets if the fixture lists them."""
    run("tar", "--extract", "--no-same-owner", "--file", archive, "--directory", directory)
    expected = json.loads((directory / "expected.json").read_text())
    brokers = {
        directory / f"broker-{id}": [f"cluster.peer_listen={peer}", f"cluster.peer_advertise={peer}"]
        for id, peer in enumerate(expected.get("peers", []), 1)
    } or {directory / "data": []}
    for data, settings in brokers.items():
        paths = [("remote.url", "bucket"), ("journal.dir", "journal"), ("journal.dir", f"journals/{data.name}")]
        settings += [f"{key}={directory / path}" for key, path in paths if (directory / path).exists()]
    # A journal names the directory that it was written for.
    for owner in directory.glob("journal*/**/owner"):
        owner.unlink()
    with serve(sq, brokers) as address:
        topics = {topic["topic"] for topic in json.loads(kcat(address, "-L", "-J"))["topics"]}
        topics = {topic for topic in topics if not topic.startswith("__")}
        assert topics and topics >= set(expected["topics"]), topics
        for topic in sorted(topics):
            found = kcat(address, "-C", "-t", topic, "-e", "-X", "fetch.wait.max.ms=20", "-f", "%p:%o\n").split()
            if topic in expected["topics"]:
                assert sorted(found) == sorted(sent_offsets(expected["topics"][topic])), (topic, found)
    for data in brokers:
        run(*sq, "segment", "verify", data)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="a regular expression that selects tests")
    parser.add_argument("sq", nargs="+", help="the command that runs sq")
    options = parser.parse_args()
    sandbox.enter()
    tests: dict[str, Callable[[Sequence[str], Path], None]] = {"client": test_client}
    tests |= {path.name.split(".")[0]: partial(test_fixture, path) for path in sorted(FIXTURES.glob("*.tar.gz"))}
    passed = failed = 0
    for name in filter(partial(re.search, options.only), tests):
        with tempfile.TemporaryDirectory(prefix="sq-binary-") as directory:
            try:
                tests[name](options.sq, Path(directory))
                passed += 1
                print(f"ok: {name}", flush=True)
            except AssertionError, subprocess.TimeoutExpired:
                failed += 1
                print(f"FAILED: {name}\n{traceback.format_exc()}", flush=True)
    print(f"{passed} passed, {failed} failed")
    return 0 if passed and not failed else 1


if __name__ == "__main__":
    sys.exit(main())
