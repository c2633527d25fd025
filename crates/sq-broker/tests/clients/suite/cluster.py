"""A cluster whose brokers can be signalled and restarted one by one."""

import contextlib
import json
import signal
import subprocess
from pathlib import Path
from typing import Any

from .deployment import PORT_BLOCK, TIMEOUT, CheckFailed, reserve_ports, wait_until


class Cluster:
    """Brokers join in order, so their ids count from 1."""

    def __init__(self, sq: Path, directory: Path, config: str = "") -> None:
        self.sq, self.directory = sq.resolve(), directory
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.ports: dict[int, int] = {}
        self.has_racks = False
        self._paused: set[int] = set()
        self._first_port, self._guard = reserve_ports()
        (directory / "sq.toml").write_text(config)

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
        return self.ports[self.live[0]]

    def peer_address(self, broker: int) -> str:
        return f"127.0.0.1:{self.ports[broker] + PORT_BLOCK // 2}"

    def address(self, broker: int) -> str:
        return f"127.0.0.1:{self.ports[broker]}"

    def data_dir(self, broker: int) -> Path:
        return self.directory / f"broker-{broker}"

    def add(self, replaces: int | None = None) -> int:
        """Starts a new broker, at the addresses of `replaces` if given."""
        broker = len(self.ports) + 1
        self.ports[broker] = self.ports[replaces] if replaces else self._first_port + broker
        flag = f"--join={self.address(self.live[0])}" if self.live else "--bootstrap-cluster"
        self.start(broker, flags=(flag,))
        return broker

    def start(self, *brokers: int, flags: tuple[str, ...] = ()) -> None:
        outputs = {broker: self.data_dir(broker).with_suffix(".out") for broker in brokers}
        for broker, path in outputs.items():
            command = [str(self.sq), "serve", f"--listen={self.address(broker)}", *flags]
            command += [f"--peer-listen={self.peer_address(broker)}", *[f"--rack=RACK{broker}"] * self.has_racks]
            command += [f"--data-dir={self.data_dir(broker)}", f"--config={self.directory / 'sq.toml'}"]
            with path.open("wb") as output, path.with_suffix(".log").open("ab") as log:
                self.processes[broker] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=log)

        def are_listening() -> bool:
            self.check_alive()
            return all(self.address(broker) in path.read_text() for broker, path in outputs.items())

        wait_until(are_listening, f"brokers {brokers} listen")

    def check_alive(self) -> None:
        for broker, process in self.processes.items():
            if process.poll() is not None:
                log = self.data_dir(broker).with_suffix(".log").read_text(errors="replace")
                raise CheckFailed(f"broker {broker} exited with code {process.returncode}\n{log[-1500:]}")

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
        command = [str(self.sq), *map(str, words), f"--bootstrap={self.address(broker or max(self.live))}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False)
        if result.returncode:
            raise CheckFailed(f"{' '.join(command)}: {result.stderr}")
        return result.stdout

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
