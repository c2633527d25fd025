"""Builds the Containerfile with buildah and runs the image. Run it as root, on Debian 12.

Needs buildah, debootstrap, kcat and the tools of compose.py. No image is pulled: a minimal Debian stands in for both
base images, and its `cargo` copies the binary of --sq. Every other step of the Containerfile runs unchanged.
With --archive, it tests an image of .ci/release instead, and needs only buildah and kcat.
"""

import argparse
import ctypes
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from functools import partial
from pathlib import Path

from engine import CONTAINERFILE, DEPLOY, REPOSITORY, TIMEOUT, run, sq_image, wait_for
from sandbox import CLONE_NEWNET

IMAGE = sq_image(None)
BUILD = ["build", "--isolation=chroot", "--pull-never", "--format=docker"]
CARGO = """#!/bin/sh -e
[ "$*" = "build --locked --profile dist" ]
cp -R . /stand-in/context
install -D /stand-in/sq target/dist/sq
"""


def build(buildah: list[str], directory: Path, sq: Path, debian: Path) -> None:
    if not debian.exists():
        unfinished = debian.with_suffix(".unfinished")
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        run("debootstrap", "--variant=minbase", "bookworm", unfinished)
        unfinished.rename(debian)
    lines = CONTAINERFILE.read_text().splitlines()
    *bases, _ = (line.split()[1] for line in lines if line.startswith("FROM "))
    (stand_in := directory / "stand-in").mkdir()
    shutil.copy(sq, stand_in / "sq")
    (stand_in / "cargo").write_text(CARGO)
    (stand_in / "cargo").chmod(0o755)
    base = run(*buildah, "from", "scratch").strip()
    run(*buildah, "add", base, debian, "/")
    run(*buildah, "config", "--env=PATH=/stand-in:/usr/sbin:/usr/bin:/sbin:/bin", base)
    run(*buildah, "commit", "--rm", "--disable-compression", base, bases[0])
    run(*buildah, "tag", *bases)
    arguments = [f"--volume={stand_in}:/stand-in", f"--file={CONTAINERFILE}", "--tag=sq", str(REPOSITORY)]
    subprocess.run([*buildah, *BUILD, *arguments], check=True)
    # Fails if .dockerignore or a COPY leaves out a part of the workspace.
    run("cargo", "metadata", "--locked", "--format-version=1", "--manifest-path", stand_in / "context/Cargo.toml")


def check_settings(buildah: list[str]) -> None:
    """The other checks read these from the Containerfile."""
    config = json.loads(run(*buildah, "inspect", "--type=image", "sq"))["Docker"]["config"]
    assert config["User"] == "10001:10001", config
    assert (config["Entrypoint"], config["Cmd"]) == (IMAGE.entrypoint, IMAGE.command), config
    assert dict(pair.split("=", 1) for pair in config["Env"]) == IMAGE.env, config
    assert config["Healthcheck"]["Test"] == ["CMD", *IMAGE.health], config
    assert (list(config["Volumes"]), config["StopSignal"]) == ([IMAGE.env["SQ_DATA_DIR"]], "SIGTERM"), config


def serve_dns(server: socket.socket) -> None:
    """Resolves every name to 127.0.0.1."""
    while True:
        request, client = server.recvfrom(512)
        question = request[12 : request.index(0, 12) + 5]
        answer = bytes.fromhex("c00c 0001 0001 00000000 0004 7f000001") if question.endswith(b"\0\1\0\1") else b""
        header = request[:2] + bytes.fromhex(f"8180 0001 000{int(bool(answer))} 0000 0000")
        server.sendto(header + question + answer, client)


def broker_pid(parent: int) -> int:
    """The last descendant of `buildah run`."""
    children = "".join(file.read_text() for file in Path(f"/proc/{parent}/task").glob("*/children")).split()
    return broker_pid(int(children[0])) if children else parent


def check_run(buildah: list[str], directory: Path, container: str, root: Path) -> None:
    """Runs the image as its real user, on a network that has only a loopback address."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "unshare failed")
    run("ip", "link", "set", "lo", "up")
    dns = socket.socket(type=socket.SOCK_DGRAM)
    dns.bind(("127.0.0.1", 53))
    threading.Thread(target=serve_dns, args=(dns,), daemon=True).start()
    # Like an engine, give the new volume the owner and mode that its directory has in the image.
    run("cp", "-a", root / "var/lib/sq", volume := directory / "volume")
    flags = [f"--volume={volume}:/var/lib/sq", "--env=SQ_ADVERTISE=127.0.0.1:9092"]
    inside = [*buildah, "run", "--isolation=chroot", *flags, container]
    kcat = partial(run, "kcat", "-b", "127.0.0.1:9092", "-t", "orders")

    def is_healthy() -> bool:
        return subprocess.run([*inside, *IMAGE.health], capture_output=True, check=False).returncode == 0

    assert run(*inside, "grep", "^nameserver", "/etc/resolv.conf") == "nameserver 127.0.0.1\n"
    assert "BEGIN CERTIFICATE" in run(*inside, "cat", "/etc/ssl/certs/ca-certificates.crt")
    for expected in ("hello\n", "hello\nhello\n"):
        assert not is_healthy()
        with subprocess.Popen([*inside, *IMAGE.entrypoint, *IMAGE.command], stdin=subprocess.DEVNULL) as process:
            try:
                wait_for(is_healthy, "the container is healthy")
                assert Path(f"/proc/{broker_pid(process.pid)}").stat().st_uid == IMAGE.user[0]
                kcat("-P", stdin="hello\n")
                assert kcat("-C", "-e") == expected
                assert run(*inside, "sq", "consume", "orders", "-b", "broker.test:9092") == expected
            finally:
                if process.poll() is None:
                    os.kill(broker_pid(process.pid), signal.SIGTERM)
            assert process.wait(TIMEOUT) == 0
    assert (volume / "@stamp").stat().st_uid == IMAGE.user[0]


def check_archive(archive: Path, emulator: Path | None) -> None:
    with tempfile.TemporaryDirectory(prefix="sq-image-") as name:
        buildah = ["buildah", "--storage-driver=vfs", f"--root={name}/storage", f"--runroot={name}/run"]
        run(*buildah, "tag", run(*buildah, "pull", "--quiet", f"docker-archive:{archive}").strip(), "sq")
        check_settings(buildah)
        container = run(*buildah, "from", "--pull-never", "--dns=127.0.0.1", "sq").strip()
        root = Path(run(*buildah, "mount", container).strip())
        assert (root / "var/lib/sq").stat().st_uid == IMAGE.user[0]
        if emulator:
            # An emulated program cannot start another, which rules out the image's scripts.
            shutil.copy(emulator, root / "emulator")
            inside = ["chroot", "--userspec=10001:10001", str(root), "/emulator"]
            assert run(*inside, "/usr/local/bin/sq", "-V").startswith("sq ")
            assert run(*inside, "/bin/sh", "-c", "echo hello") == "hello\n"
        else:
            check_run(buildah, Path(name), container, root)
    print(f"{archive.name}: {'sq and the shell start' if emulator else 'served a client'}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sq", type=Path, default=REPOSITORY / "target/dist/sq", help="the binary to put in the image")
    parser.add_argument("--debian", type=Path, default=REPOSITORY / "target/image/debian", help="cache of the stand-in")
    parser.add_argument("--archive", type=Path, help="an image that .ci/release has built")
    parser.add_argument("--emulator", type=Path, help="a static qemu for an archive of another architecture")
    options = parser.parse_args()
    if options.archive:
        return check_archive(options.archive, options.emulator)
    tools = ("buildah", "debootstrap", "kcat", "cargo", "docker-compose", "prometheus")
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        parser.error(f"not on PATH: {', '.join(missing)}")
    if not options.sq.is_file():
        parser.error(f"{options.sq} does not exist; run cargo build --profile dist")
    with tempfile.TemporaryDirectory(prefix="sq-image-") as name:
        directory = Path(name)
        buildah = ["buildah", "--storage-driver=vfs", f"--root={name}/storage", f"--runroot={name}/run"]
        build(buildah, directory, options.sq, options.debian)
        check_settings(buildah)
        container = run(*buildah, "from", "--pull-never", "--dns=127.0.0.1", "sq").strip()
        root = Path(run(*buildah, "mount", container).strip())
        megabytes = sum(file.lstat().st_size for file in root.rglob("*")) / 1e6
        check_run(buildah, directory, container, root)
        # buildah cannot run it as process 1, or give it a network of its own.
        subprocess.run([sys.executable, DEPLOY / "tests/compose.py", "--root", root], check=True)
    print(f"the image passed; it has {megabytes:.0f} MB, of which sq has {options.sq.stat().st_size / 1e6:.0f} MB")


if __name__ == "__main__":
    main()
