"""The transactional copy loop of librdkafka: `copy_loop.py BOOTSTRAP`. ../README.md describes it."""

import sys
from collections.abc import Callable
from itertools import count

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Message, Producer, TopicPartition

ABORT_EVERY = 4
PARTITIONS = 3
# Sending offsets hangs while librdkafka's cached group coordinator is down, or was dropped by a new bootstrap. It
# looks for another only when some connection opens or closes.
AVOID_COORDINATOR_HANG = {"connections.max.idle.ms": 3000, "metadata.recovery.strategy": "none"}


def repeat_while_retriable(call: Callable[[], None]) -> None:
    """librdkafka leaves it to the application to resume a call that timed out."""
    while True:
        try:
            return call()
        except KafkaException as error:
            if not error.args[0].retriable():
                raise
            print(error, file=sys.stderr)


def poll(consumer: Consumer) -> list[Message]:
    while True:
        messages = consumer.consume(50, 0.02)
        for message in messages:
            if message.error():
                raise KafkaException(message.error())
        if messages:
            return messages


def copy(producer: Producer, consumer: Consumer, messages: list[Message], commit: bool) -> bool:
    """Returns whether the transaction committed. A fatal error ends the program and fails the test."""
    ends = {message.partition(): message.offset() + 1 for message in messages}
    offsets = [TopicPartition("input", partition, end) for partition, end in ends.items()]
    producer.begin_transaction()
    try:
        for message in messages:
            value = message.value() if commit else "aborted"
            producer.produce("output", value, message.key(), partition=message.offset() % PARTITIONS)
        group = consumer.consumer_group_metadata()
        repeat_while_retriable(lambda: producer.send_offsets_to_transaction(offsets, group))
        # An abort would drop unsent records.
        producer.flush()
        if commit:
            repeat_while_retriable(producer.commit_transaction)
    except KafkaException as error:
        if not error.args[0].txn_requires_abort():
            raise
        print(error, file=sys.stderr)
        return False
    return commit


def rewind(consumer: Consumer) -> None:
    for last in consumer.committed(consumer.assignment()):
        if last.error:
            raise KafkaException(last.error)
        consumer.seek(TopicPartition(last.topic, last.partition, last.offset if last.offset >= 0 else OFFSET_BEGINNING))


def main(bootstrap: str) -> None:
    common = {"bootstrap.servers": bootstrap, "reconnect.backoff.max.ms": 500, "retry.backoff.ms": 20}
    producer = Producer(common | AVOID_COORDINATOR_HANG | {"transactional.id": "copy"})
    group = {"group.id": "copy", "group.instance.id": "copy", "enable.auto.commit": False}
    consumer = Consumer(common | group | {"auto.offset.reset": "earliest", "fetch.wait.max.ms": 100})
    repeat_while_retriable(producer.init_transactions)
    consumer.subscribe(["input"])
    for number in count(1):
        if not copy(producer, consumer, poll(consumer), commit=number % ABORT_EVERY != 0):
            repeat_while_retriable(producer.abort_transaction)
            rewind(consumer)


if __name__ == "__main__":
    main(sys.argv[1])
