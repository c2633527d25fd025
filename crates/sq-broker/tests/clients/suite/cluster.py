"""Starts the brokers of the tests, and signals and restarts them one by one."""

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

from .checks import TIMEOUT, CheckFailed, wait_until
from .command import run_sq
from .ports import PORT_BLOCK, reserve_ports

NO_SLOW_BROKERS = "cluster.slow_broker_ms=0"
# A broker's ports for these are `LISTENER_STRIDE` apart, which limits a cluster with several listeners to that size.
LISTENERS = ("PLAINTEXT", "SASL_PLAINTEXT", "SASL_SSL", "MUTUAL")
LISTENER_STRIDE = 4
PLAINTEXT, WITH_SASL = LISTENERS[:1], LISTENERS[:2]


class Cluster:
    """Brokers join in order, so their ids count from 1. Their addresses and logs outlast restarts.

    - `standalone`: there is only broker 1, and it is no member of a cluster.
    - `steady`: balancing and slow-broker detection are off, so that only the test moves leaders.
    - `listeners`: some of `LISTENERS`, or none if `config` names them.
    - `flags`: further flags for every start.
    """

    def __init__(
        self,
        sq: Path,
        directory: Path,
        config: str = "",
        *,
        standalone: bool = False,
        steady: bool = False,
        listeners: tuple[str, ...] = PLAINTEXT,
        flags: tuple[str, ...] = (),
    ) -> None:
        self.sq, self.directory = sq.resolve(), directory.absolute()
        self.standalone, self.config = standalone, self.directory / "sq.toml"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.ports: dict[int, int] = {}
        self.variables: dict[str, str] = {}
        self.has_racks = False
        self._steady, self._listeners, self._flags = steady, listeners, flags
        self._paused: set[int] = set()
        self._first_port, self._guard = reserve_ports()
        directory.mkdir(exist_ok=True)
        self.config.write_text(config)

    def close(self) -> None:
        self.kill(*self.processes)
        self._guard.close()

    @property
    def live(self) -> list[int]:
        return [broker for broker in self.processes if broker not in self._paused]

    @property
    def bootstrap(self) -> str:
        return ",".join(map(self.address, self.live))

    @property
    def port(self) -> int:
        return self.listener_port(self.live[0])

    def listener_port(self, broker: int, listener: str = "PLAINTEXT") -> int:
        return self.ports.get(broker, self._first_port + broker) + LISTENER_STRIDE * LISTENERS.index(listener)

    def peer_address(self, broker: int) -> str:
        return f"127.0.0.1:{self.listener_port(broker) + PORT_BLOCK // 2}"

    def address(self, broker: int, listener: str = "PLAINTEXT") -> str:
        return f"127.0.0.1:{self.listener_port(broker, listener)}"

    def data_dir(self, broker: int | str) -> Path:
        return self.directory / ("data" if self.standalone else f"broker-{broker}")

    def _file(self, broker: int | str, suffix: str) -> Path:
        return self.directory / (f"sq{suffix}" if self.standalone else f"broker-{broker}{suffix}")

    def log(self, broker: int | str) -> str:
        return self._file(broker, ".log").read_text(errors="replace")

    def output(self, broker: int) -> str:
        """The standard output since the last start."""
        return self._file(broker, ".out").read_text()

    def form(self, nodes: int) -> None:
        """Starts the first brokers, and waits until they are healthy."""
        for _ in range(nodes):
            self.add()
        if not self.standalone:
            self.wait_healthy()
            if self._steady:
                self.run("cluster", "balance", "pause")

    def add(self, replaces: int | None = None) -> int:
        """Starts a new broker, at the addresses of `replaces` if given."""
        broker = len(self.ports) + 1
        self.ports[broker] = self.listener_port(replaces or broker)
        flag = f"--join={self.address(self.live[0])}" if self.live else "--bootstrap-cluster"
        self.start(broker, flags=() if self.standalone else (flag,))
        return broker

    def start(self, *brokers: int, flags: tuple[str, ...] = ()) -> None:
        for broker in brokers:
            self.launch(broker, flags)
        for broker in brokers:
            self.wait_output(broker, "sq listens")

    def launch(self, broker: int, flags: tuple[str, ...] = ()) -> None:
        """Starts a broker without waiting for it."""
        self.processes[broker] = self.spawn(broker, "serve", *self._serve_flags(broker), *flags)

    def _serve_flags(self, broker: int) -> list[str]:
        flags = [f"--rack=RACK{broker}"] if self.has_racks else []
        if self._listeners == PLAINTEXT:
            flags.append(f"--listen={self.address(broker)}")
        elif self._listeners:
            listeners = (f"{name}://{self.address(broker, name)}" for name in self._listeners)
            flags.append(f"--set=listeners={','.join(listeners)}")
        if not self.standalone:
            flags.append(f"--peer-listen={self.peer_address(broker)}")
            flags += [f"--set={NO_SLOW_BROKERS}"] if self._steady else []
        return flags

    def spawn(self, broker: int | str, *words: str, sq: Path | None = None) -> subprocess.Popen[bytes]:
        """Runs `sq WORDS` on the broker's files. The caller ends the process. One that is no member has a name."""
        command = [str(sq.resolve() if sq else self.sq), *words, *self._flags]
        command += [f"--data-dir={self.data_dir(broker)}", f"--config={self.config}"]
        env = os.environ | self.variables
        with self._file(broker, ".out").open("wb") as out, self._file(broker, ".log").open("ab") as log:
            return subprocess.Popen(
                command, cwd=self.directory, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=log
            )

    def wait_output(self, broker: int, pattern: str) -> str:
        """Returns the first match in the standard output."""

        def matches() -> list[str]:
            self.check_alive()
            return re.findall(pattern, self.output(broker))

        wait_until(matches, f"broker {broker} prints {pattern!r}")
        return matches()[0]

    def metrics(self, broker: int, headers: dict[str, str] | None = None) -> str:
        return self.get(broker, "/metrics", headers)

    def get(self, broker: int, path: str, headers: dict[str, str] | None = None) -> str:
        """Needs an HTTP port."""
        request = Request(self.wait_output(broker, r"(?m)^console .*?(http\S+)\n") + path, headers=headers or {})
        with build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
            return response.read().decode()

    def check_alive(self) -> None:
        for broker, process in self.processes.items():
            if process.poll() is not None:
                raise CheckFailed(f"broker {broker} exited with code {process.returncode}\n{self.log(broker)[-2000:]}")

    def kill(self, *brokers: int) -> None:
        for broker in brokers:
            self.processes[broker].kill()
        for broker in brokers:
            self.processes.pop(broker).wait()

    def stop(self, broker: int) -> None:
        self.processes[broker].terminate()
        self.wait_exit(broker)

    def wait_exit(self, broker: int) -> None:
        if self.processes[broker].wait(TIMEOUT):
            self.check_alive()
        del self.processes[broker]

    def pause(self, broker: int) -> None:
        self._paused.add(broker)
        self.processes[broker].send_signal(signal.SIGSTOP)

    def resume(self, broker: int) -> None:
        self._paused.remove(broker)
        self.processes[broker].send_signal(signal.SIGCONT)

    def run(self, *words: object, broker: int | None = None) -> str:
        """Runs an `sq` command against a broker, by default the live one with the highest id."""
        return run_sq(self.sq, *words, f"--bootstrap={self.address(broker or max(self.live))}").stdout

    def partitions(self, topic: str) -> list[dict[str, Any]]:
        return json.loads(self.run("topic", "segments", topic, "--json"))["partitions"]

    def wait_healthy(self) -> int:
        """Waits until the running brokers are alive and the quorum is complete. Returns the Raft leader."""
        status: dict[str, Any] = {}

        def is_healthy() -> bool:
            self.check_alive()
            # A broker without a controller disconnects its clients.
            with contextlib.suppress(CheckFailed):
                status.update(json.loads(self.run("cluster", "status", "--json")))
            alive = {each["id"]: each["voter"] for each in status.get("brokers", ()) if each["alive"]}
            return set(alive) == set(self.live) and status["controller"] in alive and sum(alive.values()) >= 3

        wait_until(is_healthy, "the cluster is healthy")
        return status["controller"]

    def wait_replicated(self, topic: str) -> None:
        def is_replicated() -> bool:
            self.check_alive()
            segments = (segment for partition in self.partitions(topic) for segment in partition["segments"])
            return all(len(set(segment["replicas"]) & set(self.live)) == 3 for segment in segments)

        wait_until(is_replicated, f"every segment of {topic} has three live replicas")
