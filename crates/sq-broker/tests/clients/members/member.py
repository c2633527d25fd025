"""Group members for the Python clients and kcat: `member.py CLIENT BOOTSTRAP TOPIC GROUP MODE`.

See ../README.md for the output format. Each client is imported only when used, to keep start-up short.
"""

import asyncio
import contextlib
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from typing import Any

SETTINGS: dict[str, Any] = {"auto.offset.reset": "earliest", "auto.commit.interval.ms": 500}
CLASSIC_SETTINGS = SETTINGS | {"session.timeout.ms": 10_000, "heartbeat.interval.ms": 500}
PYTHON_SETTINGS = {key.replace(".", "_"): value for key, value in CLASSIC_SETTINGS.items()}
LIBRDKAFKA_SETTINGS: dict[str, dict[str, Any]] = {
    "default": {},
    "eager": CLASSIC_SETTINGS | {"partition.assignment.strategy": "range"},
    "cooperative": CLASSIC_SETTINGS | {"partition.assignment.strategy": "cooperative-sticky"},
    "consumer": SETTINGS | {"group.protocol": "consumer"},
}
stopping = threading.Event()


def emit(*fields: object) -> None:
    os.write(sys.stdout.fileno(), (" ".join(map(str, fields)) + "\n").encode())


class Listener:
    def on_partitions_assigned(self, partitions: Iterable[Any]) -> None:
        emit("assigned", *(each.partition for each in partitions))

    def on_partitions_revoked(self, partitions: Iterable[Any]) -> None:
        emit("revoked", *(each.partition for each in partitions))


def run_confluent(bootstrap: str, topic: str, group: str, mode: str) -> None:
    from confluent_kafka import Consumer

    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": group} | LIBRDKAFKA_SETTINGS[mode])
    consumer.subscribe(
        [topic],
        on_assign=lambda _, partitions: Listener().on_partitions_assigned(partitions),
        on_revoke=lambda _, partitions: Listener().on_partitions_revoked(partitions),
    )
    while not stopping.is_set():
        message = consumer.poll(0.2)
        if message is None:
            continue
        if message.error():
            sys.exit(str(message.error()))
        emit("record", message.partition(), message.offset(), (message.value() or b"").decode())
    consumer.close()


def run_kafka_python(bootstrap: str, topic: str, group: str, mode: str) -> None:
    from kafka import ConsumerRebalanceListener, KafkaConsumer
    from kafka.coordinator.assignors.cooperative_sticky import CooperativeStickyAssignor
    from kafka.errors import KafkaConnectionError

    class RebalanceListener(Listener, ConsumerRebalanceListener):
        pass

    settings = {} if mode == "default" else dict(PYTHON_SETTINGS)
    if mode == "cooperative":
        settings["partition_assignment_strategy"] = [CooperativeStickyAssignor]
    consumer = KafkaConsumer(bootstrap_servers=bootstrap, group_id=group, **settings)
    consumer.subscribe([topic], listener=RebalanceListener())
    while not stopping.is_set():
        # poll can raise while every broker is down.
        with contextlib.suppress(KafkaConnectionError):
            for records in consumer.poll(timeout_ms=1000).values():
                for record in records:
                    emit("record", record.partition, record.offset, record.value.decode())
    consumer.close()


def run_aiokafka(bootstrap: str, topic: str, group: str, mode: str) -> None:
    from aiokafka import AIOKafkaConsumer, ConsumerRebalanceListener

    class RebalanceListener(Listener, ConsumerRebalanceListener):
        pass

    async def consume() -> None:
        settings = {} if mode == "default" else PYTHON_SETTINGS
        consumer = AIOKafkaConsumer(bootstrap_servers=bootstrap, group_id=group, **settings)
        consumer.subscribe([topic], listener=RebalanceListener())
        async with consumer:
            while not stopping.is_set():
                for records in (await consumer.getmany(timeout_ms=200)).values():
                    for record in records:
                        emit("record", record.partition, record.offset, record.value.decode())

    asyncio.run(consume())


def run_kcat(bootstrap: str, topic: str, group: str, mode: str) -> None:
    def report_rebalances(lines: Iterable[str]) -> None:
        for line in lines:
            sys.stderr.write(line)
            if "rebalanced" in line:
                emit("revoked" if "revoke" in line else "assigned", *re.findall(r" \[(\d+)]", line))
        stopping.set()

    # Log lines would split the rebalance messages. -E keeps kcat running while the broker is down.
    settings = [f"-X{key}={value}" for key, value in (LIBRDKAFKA_SETTINGS[mode] | {"log_level": 0}).items()]
    command = ["kcat", "-b", bootstrap, *settings, "-E", "-u", "-f", "record %p %o %s\n", "-G", group, topic]
    kcat = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def terminate() -> None:
        stopping.wait()
        kcat.terminate()

    threading.Thread(target=report_rebalances, args=(kcat.stderr,)).start()
    threading.Thread(target=terminate).start()
    for line in kcat.stdout or ():
        emit(line.strip())
    sys.exit(kcat.wait())


def watch_input() -> None:
    os.read(sys.stdin.fileno(), 1)
    stopping.set()
    # If the test was interrupted, the broker is gone and closing may never return.
    time.sleep(120)
    os._exit(1)


CLIENTS = {
    "confluent-kafka": run_confluent,
    "kafka-python": run_kafka_python,
    "aiokafka": run_aiokafka,
    "kcat": run_kcat,
}

if __name__ == "__main__":
    threading.Thread(target=watch_input, daemon=True).start()
    CLIENTS[sys.argv[1]](*sys.argv[2:])
