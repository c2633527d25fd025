"""Runs a container's command line unchanged, without a container engine.

`enter` moves the test into Linux namespaces of its own, which have no route to any other host. A `Network` is a bridge
and a hosts file in there. Each `Container` has its own address, host name and read-only root. Only one user is mapped,
so a process has the given id and no capabilities, but owns every file. Needs util-linux and iproute2.
"""

import contextlib
import ctypes
import itertools
import os
import shlex
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

INSIDE = "SANDBOX_ENTERED"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CLONE_NEWNET = 0x40000000
HOSTS_BYTES = 8192

_subnets = itertools.count(1)


class Mount(NamedTuple):
    """A file or a directory."""

    source: Path
    target: str
    read_only: bool = False


def _shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], env={"PATH": PATH}, check=True)


def enter() -> None:
    """Runs this program again in new namespaces. All processes in there end with it."""
    if INSIDE not in os.environ:
        flags = ["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        variables = {name: value for name, value in os.environ.items() if not name.startswith(("SQ_", "AWS_"))}
        os.execvpe("unshare", ["unshare", *flags, sys.executable, *sys.orig_argv[1:]], variables | {INSIDE: "1"})
    _shell("ip link set lo up")


class Network:
    """The test resolves the names of the network that it made last."""

    def __init__(self, directory: Path) -> None:
        if INSIDE not in os.environ:
            raise RuntimeError("call sandbox.enter() first")
        self.directory, self.subnet = directory.resolve(), next(_subnets)
        self.bridge, self.numbers = f"br{self.subnet}", itertools.count(2)
        self.hosts = self.directory / "hosts"
        self._names: dict[str, Mapping[str, Sequence[str]]] = {}
        self._lock = threading.Lock()
        self._containers: list[Container] = []
        self.hosts.touch()
        self.set_names("", {"localhost": ["127.0.0.1"]})
        _shell(f"""ip link add {self.bridge} type bridge
            ip address add 10.{self.subnet}.0.1/24 dev {self.bridge}
            ip link set {self.bridge} up
            mount --bind {shlex.quote(str(self.hosts))} /etc/hosts""")

    def close(self) -> None:
        for container in self._containers:
            container.close()
        _shell(f"umount --lazy /etc/hosts; ip link delete {self.bridge}")

    def set_names(self, owner: str, names: Mapping[str, Sequence[str]]) -> None:
        """Replaces the names that `owner` has set."""
        with self._lock, self.hosts.open("r+") as file:
            self._names[owner] = names
            entries = [entry for each in self._names.values() for entry in each.items()]
            lines = [f"{address} {name}\n" for name, addresses in entries for address in addresses]
            # The file is mounted and in use, so it is neither replaced nor truncated.
            file.write("".join(lines).ljust(HOSTS_BYTES, "\n"))

    def container(
        self,
        hostname: str,
        sq: Path | None = None,
        mounts: Sequence[Mount] = (),
        user: tuple[int, int] = (10001, 10001),
        root: Path | None = None,
    ) -> Container:
        """The root has the files of `root`, or else only `sq` and this machine's libraries."""
        programs = [Mount(sq.resolve(), "/usr/local/bin/sq", read_only=True)] if sq else []
        if root is None:
            libraries = [path for path in map(Path, ("/lib", "/lib64")) if path.exists()]
            programs += [Mount(path.resolve(), str(path), read_only=True) for path in libraries]
        container = Container(self, hostname, [*programs, *mounts], user, root)
        self._containers.append(container)
        return container


class Container:
    def __init__(
        self, network: Network, hostname: str, mounts: Sequence[Mount], user: tuple[int, int], root: Path | None
    ) -> None:
        number = next(network.numbers)
        self.address, self._user = f"10.{network.subnet}.0.{number}", user
        self._root = root.resolve() if root else network.directory / f"root-{number}"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._listeners: list[socket.socket] = []
        script = [shlex.join(["hostname", hostname]), *self._mount_commands(network, mounts), "echo", "exec cat"]
        # It holds the namespaces, like a pod's pause container.
        self._holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "--uts", "sh", "-ec", "\n".join(script)],
            env={"PATH": PATH},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        if not (self._holder.stdout and self._holder.stdout.readline()):
            raise RuntimeError(f"cannot create the container {hostname}")
        link, pid = f"v{network.subnet}-{number}", self._holder.pid
        _shell(f"""ip link add {link} type veth peer name eth0 netns {pid}
            ip link set {link} master {network.bridge} up
            nsenter --target {pid} --net sh -ec '
                ip link set lo up; ip address add {self.address}/24 dev eth0; ip link set eth0 up'""")

    def _mount_commands(self, network: Network, mounts: Sequence[Mount]) -> list[str]:
        (self._root / "etc").mkdir(parents=True, exist_ok=True)
        if not (self._root / "etc/nsswitch.conf").exists():
            (self._root / "etc/nsswitch.conf").write_text("hosts: files\n")
        system = [Mount(Path(path), path) for path in ("/proc", "/dev/null", "/dev/urandom")]
        everything = [Mount(self._root, "/", True), Mount(network.hosts, "/etc/hosts"), *system, *mounts]
        commands = []
        for source, target, read_only in everything:
            path = self._root / target.lstrip("/")
            (path if source.is_dir() else path.parent).mkdir(parents=True, exist_ok=True)
            if not path.exists():
                path.touch()
            commands.append(shlex.join(["mount", "--rbind", str(source), str(path)]))
            if read_only:
                commands.append(shlex.join(["mount", "-o", "remount,bind,ro", str(path)]))
        return commands

    def _command(self, argv: Sequence[str], env: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
        uid, gid = self._user
        command = ["/usr/bin/nsenter", f"--target={self._holder.pid}", "--net", "--mount", "--uts"]
        command += ["/usr/bin/unshare", f"--map-user={uid}", f"--map-group={gid}", "--pid", "--fork", "--kill-child"]
        return [*command, f"--root={self._root}", "--", *argv], {"PATH": PATH, **env}

    def start(self, argv: Sequence[str], env: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
        """Starts `argv` as process 1. The result has its exit status, but use `signal` to signal it."""
        command, variables = self._command(argv, env)
        with log.open("ab") as out:
            process = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        self._processes.append(process)
        return process

    def run(
        self, argv: Sequence[str], env: Mapping[str, str], stdin: str = "", timeout: float = 300
    ) -> subprocess.CompletedProcess[str]:
        command, variables = self._command(argv, env)
        return subprocess.run(
            command, env=variables, input=stdin, capture_output=True, text=True, timeout=timeout, check=False
        )

    @staticmethod
    def signal(process: subprocess.Popen[bytes], number: int) -> None:
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if int(stat.read_text().rpartition(")")[2].split()[1]) == process.pid:
                    os.kill(int(stat.parent.name), number)

    def publish(self, host_port: int, port: int, host: str = "127.0.0.1") -> int:
        """Forwards a port on a loopback address of the test to the container. Returns it; 0 picks a free one."""
        listener = socket.create_server((host, host_port))
        self._forward(listener, (self.address, port))
        return listener.getsockname()[1]

    def borrow(self, port: int) -> None:
        """Forwards a port on the container's loopback address to the same port on the test's."""

        def listen() -> socket.socket:
            with Path(f"/proc/{self._holder.pid}/ns/net").open() as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                    raise OSError(ctypes.get_errno(), "setns failed")
            return socket.create_server(("127.0.0.1", port))

        # Only that thread enters the namespace.
        with ThreadPoolExecutor(1) as thread:
            listener = thread.submit(listen).result()
        self._forward(listener, ("127.0.0.1", port))

    def _forward(self, listener: socket.socket, target: tuple[str, int]) -> None:
        def copy(source: socket.socket, sink: socket.socket) -> None:
            with contextlib.suppress(OSError):
                while data := source.recv(1 << 16):
                    sink.sendall(data)
            with contextlib.suppress(OSError):
                sink.shutdown(socket.SHUT_WR)

        def relay(client: socket.socket) -> None:
            with client, contextlib.suppress(OSError), socket.create_connection(target) as server:
                threading.Thread(target=copy, args=(client, server), daemon=True).start()
                copy(server, client)

        def accept() -> None:
            with listener, contextlib.suppress(OSError):
                while True:
                    threading.Thread(target=relay, args=(listener.accept()[0],), daemon=True).start()

        self._listeners.append(listener)
        threading.Thread(target=accept, daemon=True).start()

    def close(self) -> None:
        """Kills its processes."""
        for listener in self._listeners:
            with contextlib.suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)
        for process in self._processes:
            if process.poll() is None:
                self.signal(process, 9)
                # Its exit shows that the child has released its files, unless the child had yet to start.
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(30)
                process.kill()
            process.wait()
        if self._holder.poll() is None:
            self._holder.communicate()
