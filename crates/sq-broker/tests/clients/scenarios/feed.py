"""Numbered input records for a scenario."""

from collections.abc import Callable

from confluent_kafka import KafkaError, Message

from suite.checks import CheckFailed

from .stage import Stage

PARTITIONS = 3


class Feed:
    """Creates the topic `input`. Record N has the value N and goes to partition N % PARTITIONS."""

    def __init__(self, stage: Stage, key: Callable[[int], bytes]) -> None:
        self._stage, self._key = stage, key
        self.count = 0
        stage.topic("create", "input", {}, f"--partitions={PARTITIONS}")
        self._producer = stage.producer()

    def move(self, stage: Stage) -> None:
        """Goes on with a copy of the topic on other brokers."""
        self._stage, self._producer = stage, stage.producer()

    @property
    def ends(self) -> dict[int, int]:
        return dict.fromkeys(range(PARTITIONS), self.count // PARTITIONS)

    def fill(self, count: int) -> None:
        """Extends the input to about `count` records, equally many in each partition."""

        def check(error: KafkaError | None, _: Message) -> None:
            # Leaving the stage purges the producer; that must not hide an earlier failure.
            if error and error.code() not in (KafkaError._PURGE_QUEUE, KafkaError._PURGE_INFLIGHT):
                raise CheckFailed(f"writing the input: {error}")

        count = max(self.count, count - count % PARTITIONS)
        for number in range(self.count, count):
            self._producer.produce("input", b"%d" % number, self._key(number), number % PARTITIONS, on_delivery=check)
        self.count = count
        self._producer.poll(0)

    def flush(self) -> None:
        self._stage.wait(lambda: self._producer.flush(0) == 0, "the input is written")
