"""The brokers and programs of one scenario."""

import contextlib
import subprocess
from collections.abc import Callable, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any, Self

from confluent_kafka import Producer

from suite import wire
from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.clients import ENVIRONMENT
from suite.cluster import PLAINTEXT, Cluster
from suite.group import SILENT
from suite.kafka import Kafka
from suite.routing import parse_metadata

CONFIG = """
auto_create_topics = false
group.log_partitions = 2
transaction.log_partitions = 2
compaction.check_interval_ms = 200
compaction.bytes_per_second = 0
"""
# Only closed segments are compacted; the lag also closes the last one.
COMPACT_SOON = {"max.compaction.lag.ms": "1000", "min.cleanable.dirty.ratio": "0.01"}


def check_equal(what: str, got: Sequence[object], expected: Sequence[object]) -> None:
    for index, (item, wanted) in enumerate(zip_longest(got, expected, fillvalue="nothing")):
        if item != wanted:
            raise CheckFailed(f"{what}: item {index} is {item}, not {wanted} ({len(got)} of {len(expected)} items)")


class Program:
    """A process that must keep running until it is killed."""

    def __init__(self, command: Sequence[object], log: Path) -> None:
        self.log = log
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                list(map(str, command)), env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        self._killed = False

    def check_alive(self) -> None:
        if not self._killed and self._process.poll() is not None:
            tail = self.log.read_text(errors="replace")[-2000:]
            raise CheckFailed(f"{self.log.stem} exited with code {self._process.returncode}\n{tail}")

    def send(self, signal: int) -> None:
        self._process.send_signal(signal)

    def kill(self) -> None:
        self._killed = True
        self._process.kill()
        self._process.wait()


class Stage:
    """A standalone broker or a cluster. Leaving the context ends it and every program started on it."""

    def __init__(
        self,
        sq: Path,
        directory: Path,
        nodes: int,
        config: str = "",
        kafka: Kafka | None = None,
        listeners: tuple[str, ...] = PLAINTEXT,
    ) -> None:
        """`config` is appended to sq.toml. `kafka` takes the place of sq's brokers."""
        self.sq, self.directory, self.nodes = sq, directory, nodes
        self.cleanup = contextlib.ExitStack()
        self.brokers = kafka or Cluster(
            sq, directory, CONFIG + config, standalone=nodes == 1, steady=True, listeners=listeners
        )
        self._programs: list[Program] = []

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            if isinstance(self.brokers, Cluster):
                stack.callback(self.brokers.close)
                self.brokers.form(self.nodes)
            else:
                stack.enter_context(self.brokers)
            self.cleanup = stack.pop_all()
        self.bootstrap = self.brokers.bootstrap
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()

    @property
    def port(self) -> int:
        return self.brokers.port

    @property
    def client_settings(self) -> dict[str, Any]:
        return {"bootstrap.servers": self.bootstrap, "reconnect.backoff.max.ms": 500, "logger": SILENT}

    def producer(self, settings: dict[str, Any] | None = None) -> Producer:
        producer = Producer(self.client_settings | {"enable.idempotence": True} | (settings or {}))
        self.cleanup.callback(producer.close)
        self.cleanup.callback(producer.purge)
        return producer

    def start(self, name: str, *command: object) -> Program:
        program = Program(command, self.directory / f"{name}-{len(self._programs) + 1}.log")
        self._programs.append(program)
        self.cleanup.callback(program.kill)
        return program

    def wait(self, condition: Callable[[], object], what: str) -> None:
        def poll() -> object:
            self.brokers.check_alive()
            for program in self._programs:
                program.check_alive()
            return condition()

        wait_until(poll, what)

    def crash(self, broker: int, wait_progress: Callable[[], None] = lambda: None) -> None:
        """Kills and restarts a broker. A cluster must make progress without it."""
        broker = broker if self.nodes > 1 else 1
        self.brokers.kill(broker)
        if self.nodes > 1:
            wait_progress()
        self.brokers.start(broker)
        if self.nodes > 1 and isinstance(self.brokers, Cluster):
            self.brokers.wait_healthy()
        wait_progress()

    def command(self, *words: str) -> str:
        """Runs an `sq` command against the brokers. Returns its output."""
        command = [str(self.sq), *words, f"--bootstrap=127.0.0.1:{self.port}", f"--timeout-ms={TIMEOUT:.0f}s"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False)
        if result.returncode:
            raise CheckFailed(f"{' '.join(command)}: {result.stderr}")
        return result.stdout

    def topic(self, action: str, name: str, settings: dict[str, str], *flags: str) -> None:
        """Runs `sq topic create` or `sq topic alter`. In a cluster, the default replication factor is 3."""
        flags += ("--yes",) if action == "alter" else ()
        self.command("topic", action, name, *flags, *(f"--config={key}={value}" for key, value in settings.items()))

    def leaders(self, topic: str) -> dict[int, int]:
        """Waits until the topic exists and each partition has a leader."""
        leaders: dict[int, int] = {}

        def are_elected() -> bool:
            with wire.Connection(self.port, TIMEOUT) as connection:
                leaders.update(parse_metadata(connection.metadata(topic))[1])
            return min(leaders.values(), default=-1) >= 0

        self.wait(are_elected, f"{topic} has leaders")
        return leaders

    def transaction_coordinator(self, transactional_id: str) -> int:
        found: list[int] = []

        def is_found() -> bool:
            with wire.Connection(self.port, TIMEOUT) as connection, contextlib.suppress(wire.WireError):
                found.append(connection.transaction_coordinator(transactional_id))
            return bool(found)

        self.wait(is_found, f"{transactional_id} has a coordinator")
        return found[0]

    def end_offsets(self, topic: str) -> dict[int, int]:
        with wire.Connection(self.port, TIMEOUT) as connection:
            return {partition: connection.list_offset(topic, partition, -1) for partition in self.leaders(topic)}

    def stored(self, topic: str) -> list[wire.Batch]:
        """The data batches of all partitions, whether or not their transactions committed."""
        return [batch for each in sorted(self.leaders(topic)) for batch in wire.read_compacted(self.port, topic, each)]

    def wait_compacted(self, topic: str) -> None:
        """Waits until no key is stored twice. The caller must have written some key twice."""

        def is_compacted() -> bool:
            keys = [record.key for batch in self.stored(topic) for _, record in batch.records]
            return 0 < len(keys) == len(set(keys))

        self.wait(is_compacted, f"{topic} is compacted")
