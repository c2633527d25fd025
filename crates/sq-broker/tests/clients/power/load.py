"""Writes until it is killed, and prints a line for each acknowledgement: `python -m power.load BOOTSTRAP ROUND`.

It is a process of its own so that no client outlives a power cut, and writes again what the brokers have lost.
"""

import itertools
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

# Only a checkpoint takes the records of WIDE out of the journal. A roll does it for ROLLING.
WIDE, ROLLING, COMPACTED, TRANSACTIONAL = "wide", "rolling", "compacted", "transactional"
PARTITIONS, TRANSACTION_PARTITIONS = 12, 3
COMPACTED_KEYS = 50
# These cache their writes in the cases that ask for it.
CACHED = WIDE, ROLLING, TRANSACTIONAL
GROUP = "power"
# In every value, so that I/O errors can be limited to records.
MARKER = "<acknowledged?>"
ROUND_NUMBERS = 1_000_000
MAX_IN_FLIGHT = 200


def new_topic(round_number: int) -> str:
    return f"new-{round_number}"


def value_of(topic: str, number: int) -> bytes:
    rng = random.Random(f"{topic} {number}")
    return f"{number} {MARKER}".encode() + rng.randbytes(rng.choice((10, 700, 30_000 if topic == WIDE else 3000)))


def is_aborted(number: int) -> bool:
    return number % 4 == 0


def acknowledge(stream: str, number: int, offset: int | None = None) -> None:
    os.write(1, f"{stream} {number} {-1 if offset is None else offset}\n".encode())


def write_records(settings: dict[str, Any], first: int) -> None:
    def delivered(number: int, error: object, record: Any) -> None:
        if not error:
            acknowledge(record.topic(), number, record.offset())

    # Larger batches would bypass the journal.
    producer = Producer(settings | {"enable.idempotence": True, "batch.size": 32_768})
    for number in itertools.count(first):
        for topic in (WIDE, ROLLING, COMPACTED, new_topic(first // ROUND_NUMBERS)):
            producer.produce(
                topic,
                value_of(topic, number),
                key=str(number % COMPACTED_KEYS),
                partition=0 if topic == COMPACTED else number % PARTITIONS,
                on_delivery=partial(delivered, number),
            )
        time.sleep(0.005)
        producer.poll(0)
        while len(producer) > MAX_IN_FLIGHT:
            producer.poll(0.1)


def write_transactions(settings: dict[str, Any], first: int) -> None:
    producer = Producer(settings | {"transactional.id": TRANSACTIONAL})
    producer.init_transactions()
    for number in itertools.count(first):
        producer.begin_transaction()
        for partition in range(TRANSACTION_PARTITIONS):
            producer.produce(TRANSACTIONAL, value_of(TRANSACTIONAL, number), partition=partition)
        producer.flush()
        if is_aborted(number):
            producer.abort_transaction()
        else:
            producer.commit_transaction()
            acknowledge(TRANSACTIONAL, number)


def commit_offsets(settings: dict[str, Any], first: int) -> None:
    consumer = Consumer(settings | {"group.id": GROUP})
    for number in itertools.count(first):
        try:
            if not consumer.commit(offsets=[TopicPartition(WIDE, 0, number)], asynchronous=False)[0].error:
                acknowledge(GROUP, number)
        except KafkaException as error:
            print(f"commit {number}: {error}", file=sys.stderr)
        time.sleep(0.02)


def main() -> None:
    settings = {"bootstrap.servers": sys.argv[1], "logger": logging.getLogger()}
    writers: tuple[Callable[[dict[str, Any], int], None], ...] = write_records, write_transactions, commit_offsets
    for writer in writers:
        threading.Thread(target=writer, args=(settings, int(sys.argv[2]) * ROUND_NUMBERS)).start()


if __name__ == "__main__":
    main()
