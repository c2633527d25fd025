"""Apache Kafka in KRaft mode on loopback. Every node is both a broker and a controller."""

import contextlib
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from . import maven
from .checks import TIMEOUT, CheckFailed, wait_until
from .ports import reserve_ports

VERSION = "4.4.0"
# The last line of releases that takes the request versions which Kafka 4 removed.
OLD_VERSION = "3.9.1"
LOGGING = ("org.slf4j:slf4j-api:1.7.36", "org.slf4j:slf4j-simple:1.7.36")
CLUSTER_ID = "c3EtcmVmZXJlbmNlLWthZg"
# Users of the PLAIN mechanism on the SASL listener.
PASSWORDS = {"reader": "reader-secret", "writer": "writer-secret"}
MAX_NODES = 3
# Tests start many brokers and give them little work.
TEST_JAVA = (*maven.JAVA, "-Xmx512m")
# The options of Kafka's start scripts, without the heap size.
PRODUCTION_JAVA = (
    "java",
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15",
    "-Djava.awt.headless=true",
)


def class_path(version: str = VERSION) -> str:
    """Fetches the broker, once."""
    return maven.fetch(f"kafka-{version}", (*LOGGING, f"org.apache.kafka:kafka_2.13:{version}"))


def tools_class_path() -> str:
    """Fetches the command-line tools, once."""
    artifacts = (f"org.apache.kafka:{name}:{VERSION}" for name in ("kafka_2.13", "kafka-tools"))
    return maven.fetch("kafka-tools", (*LOGGING, *artifacts))


class Kafka:
    """Keeps its data and logs in `directory`. Node ids count from 1, and addresses stay the same across restarts.

    The SASL listener uses TLS if `certificates` names a directory with `broker.key` and `broker.pem`.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 1,
        settings: Mapping[str, object] | None = None,
        version: str = VERSION,
        java: tuple[str, ...] = TEST_JAVA,
        certificates: Path | None = None,
    ) -> None:
        if not 1 <= nodes <= MAX_NODES:
            raise ValueError(f"Kafka runs with 1 to {MAX_NODES} nodes, not {nodes}")
        self.directory, self.nodes = directory, range(1, nodes + 1)
        self._settings, self._certificates = settings or {}, certificates
        self._class_path = class_path(version)
        self._java = (*java, "-cp", self._class_path)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.port, self._guard = reserve_ports()
        self.sasl_port = self.port + MAX_NODES
        self.bootstrap = ",".join(f"127.0.0.1:{self.port + node - 1}" for node in self.nodes)

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.push(self)
            self.directory.mkdir(parents=True, exist_ok=True)
            for node in self.nodes:
                self._format(node)
            self.start(*self.nodes)
            stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self._processes)
        self._guard.close()

    def _file(self, node: int, suffix: str) -> Path:
        return self.directory / f"kafka-{node}{suffix}"

    def _format(self, node: int) -> None:
        def address(listener: int, of_node: int = node) -> str:
            return f"127.0.0.1:{self.port + listener * MAX_NODES + of_node - 1}"

        sasl = "SASL_SSL" if self._certificates else "SASL_PLAINTEXT"
        clients = f"PLAINTEXT://{address(0)},{sasl}://{address(1)}"
        users = " ".join(f'user_{user}="{password}"' for user, password in PASSWORDS.items())
        listener, modules = f"listener.name.{sasl.lower()}", "org.apache.kafka.common.security"
        scram = f"{modules}.scram.ScramLoginModule required;"
        settings = {
            "node.id": node,
            "process.roles": "broker,controller",
            "log.dirs": self._file(node, ""),
            "listeners": f"{clients},CONTROLLER://{address(2)}",
            "advertised.listeners": clients,
            "controller.listener.names": "CONTROLLER",
            "listener.security.protocol.map": f"PLAINTEXT:PLAINTEXT,{sasl}:{sasl},CONTROLLER:PLAINTEXT",
            "controller.quorum.voters": ",".join(f"{each}@{address(2, each)}" for each in self.nodes),
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            f"{listener}.plain.sasl.jaas.config": f"{modules}.plain.PlainLoginModule required {users};",
            f"{listener}.scram-sha-256.sasl.jaas.config": scram,
            f"{listener}.scram-sha-512.sasl.jaas.config": scram,
            "default.replication.factor": len(self.nodes),
            "offsets.topic.replication.factor": len(self.nodes),
            "share.coordinator.state.topic.replication.factor": len(self.nodes),
            "share.coordinator.state.topic.min.isr": min(2, len(self.nodes)),
            "transaction.state.log.replication.factor": len(self.nodes),
            "transaction.state.log.min.isr": min(2, len(self.nodes)),
            **self._settings,
        }
        if self._certificates:
            store = self._file(node, ".pem")
            store.write_text("".join((self._certificates / name).read_text() for name in ("broker.key", "broker.pem")))
            settings |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": store}
        properties = self._file(node, ".properties")
        properties.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        tool = [*TEST_JAVA, "-cp", self._class_path, "kafka.tools.StorageTool", "format", "--ignore-formatted"]
        tool += ["--cluster-id", CLUSTER_ID, "--config", str(properties)]
        result = subprocess.run(tool, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False)
        if result.returncode:
            raise CheckFailed(f"could not format Kafka node {node}:\n{(result.stdout + result.stderr)[-2000:]}")

    def start(self, *nodes: int) -> None:
        for node in nodes:
            with self._file(node, ".log").open("wb") as log:
                command = [*self._java, "kafka.Kafka", str(self._file(node, ".properties"))]
                self._processes[node] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

        def have_started() -> bool:
            self.check_alive()
            return all(b"Kafka Server started" in self._file(node, ".log").read_bytes() for node in nodes)

        wait_until(have_started, f"Kafka nodes {nodes} have started")

    def pids(self) -> dict[int, int]:
        return {node: process.pid for node, process in self._processes.items()}

    def check_alive(self) -> None:
        for node, process in self._processes.items():
            if process.poll() is not None:
                log = self._file(node, ".log").read_text(errors="replace")
                raise CheckFailed(f"Kafka node {node} exited with code {process.returncode}\n{log[-2000:]}")

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            process = self._processes.pop(node)
            process.kill()
            process.wait()
