"""A consumer group under test: its member processes, a producer, and checks on what the members read."""

import contextlib
import logging
import os
import signal
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from .checks import TIMEOUT, CheckFailed, wait_until
from .clients import ENVIRONMENT
from .deployment import Deployment

TOPIC, GROUP = "events", "readers"
PARTITIONS = range(6)
RECORDS_PER_ROUND = 5
# On a busy machine, a member that commits every record is slower than the producer.
MAX_LAG = 100
# The harness's own clients would log every broker restart.
SILENT = logging.getLogger("harness")
SILENT.disabled = True


def value_at(partition: int, offset: int) -> str:
    return f"{partition}-{offset}-".ljust(100, "x")


class Member:
    """A consumer process. It writes to a file, so `read` sees everything printed before the call."""

    def __init__(self, command: Sequence[str], path: Path) -> None:
        self.name = path.name
        self.owned: set[int] = set()
        self.revoked: set[int] = set()
        # Owned partitions that have delivered a record.
        self.active: set[int] = set()
        self._output, self._log, self._position = path.with_suffix(".out"), path.with_suffix(".log"), 0
        with self._output.open("wb") as output, self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=output, stderr=log, process_group=0
            )

    def read(self) -> list[tuple[int, int, str]]:
        """Applies new assignment changes and returns new records as (partition, offset, value)."""
        with self._output.open("rb") as output:
            output.seek(self._position)
            lines = output.read().split(b"\n")[:-1]
        records = []
        for line in lines:
            self._position += len(line) + 1
            match line.decode().split():
                case ["assigned", *partitions]:
                    self.owned.update(map(int, partitions))
                case ["revoked", *partitions]:
                    self.revoked.update(map(int, partitions))
                    self.owned.difference_update(map(int, partitions))
                    self.active &= self.owned
                case ["record", partition, offset, value]:
                    records.append((int(partition), int(offset), value))
                    self.active.add(int(partition))
                case _:
                    raise CheckFailed(f"{self.name} printed {line!r}")
        return records

    def check_alive(self) -> None:
        if self._process.poll() is not None:
            raise CheckFailed(f"{self.name} exited with {self._process.returncode}\n{self._log.read_text()[-1500:]}")

    def stop(self) -> None:
        self._process.communicate(timeout=TIMEOUT)
        if self._process.returncode:
            self.check_alive()

    def kill(self) -> None:
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()


class Group:
    def __init__(self, sq: Deployment, command: Sequence[str], mode: str) -> None:
        self.members: list[Member] = []
        self._sq, self._started = sq, 0
        self._command = [*command, sq.bootstrap, TOPIC, GROUP]
        self._mode = mode
        # Per partition: the offset after the highest one read. With default settings a group starts at the log end.
        self._consumed = {} if mode == "default" else dict.fromkeys(PARTITIONS, 0)
        self._committed = dict.fromkeys(PARTITIONS, 0)
        self._end = 0
        settings = {"bootstrap.servers": sq.bootstrap, "reconnect.backoff.max.ms": 500, "logger": SILENT}
        admin = AdminClient(settings)
        topic = NewTopic(TOPIC, len(PARTITIONS), config={"segment.bytes": "32768"})
        admin.create_topics([topic])[TOPIC].result()
        self._producer = Producer(settings | {"enable.idempotence": True})

    def close(self) -> None:
        for member in self.members:
            member.kill()
        del self._producer

    def add(self, mode: str | None = None) -> Member:
        self._started += 1
        command = [*self._command, mode or self._mode]
        self.members.append(Member(command, self._sq.directory / f"member-{self._started}"))
        return self.members[-1]

    def remove(self, member: Member, *, kill: bool = False) -> None:
        # kcat and rdkafka commit records that arrive while they close, without printing them.
        self.wait_committed()
        if kill:
            member.kill()
        else:
            member.stop()
        self._check_records()
        self.members.remove(member)

    def produce(self) -> None:
        for offset in range(self._end, self._end + RECORDS_PER_ROUND):
            for partition in PARTITIONS:
                self._producer.produce(TOPIC, value_at(partition, offset), partition=partition)
        self._end += RECORDS_PER_ROUND
        self._producer.poll(0)

    def wait_balanced(self, step: str) -> None:
        """Produces until the members own equal, disjoint shares and read new records from all of them."""
        end = self._end
        for member in self.members:
            member.active.clear()

        def is_balanced() -> bool:
            # The fastest partition sets the pace, so traffic goes on while others have no owner.
            if self._end - max(self._consumed.values(), default=self._end) < MAX_LAG:
                self.produce()
            share = len(PARTITIONS) // len(self.members)
            return (
                set().union(*(member.owned for member in self.members)) == set(PARTITIONS)
                and all(len(member.owned) == share and member.owned <= member.active for member in self.members)
                and min(self._consumed.values()) > end
            )

        self._wait(is_balanced, f"the group is balanced after {step}")

    def wait_committed(self) -> None:
        """Waits until every record is read and committed. Reading any of them again fails the test."""
        ends = dict.fromkeys(PARTITIONS, self._end)
        self._wait(lambda: self._consumed == ends, f"all partitions are read up to {self._end}")
        self._wait(lambda: self._fetch_commits() == ends, f"offset {self._end} is committed")
        self._check_records()
        self._committed = ends

    def _fetch_commits(self) -> dict[int, int]:
        # A new client each time: after a broker restart, librdkafka keeps a closed handle in its coordinator cache.
        admin = AdminClient({"bootstrap.servers": self._sq.bootstrap, "logger": SILENT})
        request = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(GROUP)], request_timeout=10)
        # The first request after a restart can fail; the caller asks again.
        with contextlib.suppress(KafkaException):
            return {each.partition: each.offset for each in request[GROUP].result().topic_partitions}
        return {}

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def poll() -> bool:
            self._sq.check_alive()
            for member in self.members:
                member.check_alive()
            self._check_records()
            return condition()

        wait_until(poll, what)

    def _check_records(self) -> None:
        # A partition can move between two reads, so read until no member has more.
        records: list[tuple[int, int, str]] = []
        while more := [record for member in self.members for record in member.read()]:
            records += more
        for partition, offset, value in sorted(records):
            expected = self._consumed.get(partition, offset)
            if value != value_at(partition, offset):
                raise CheckFailed(f"partition {partition} has {value} at offset {offset}")
            if offset > expected:
                raise CheckFailed(f"partition {partition} skipped from offset {expected} to {offset}")
            if offset < self._committed[partition]:
                raise CheckFailed(f"partition {partition} delivered committed offset {offset} again")
            self._consumed[partition] = max(expected, offset + 1)
