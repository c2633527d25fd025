"""Every client reads exactly the surviving records of a compacted topic, wherever it starts."""

import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import product

from confluent_kafka import KafkaError, Message

from suite import wire
from suite.checks import CheckFailed
from suite.clients import CODECS, KINDS
from suite.lines import Record

from .reading import scan
from .stage import COMPACT_SOON, Stage, check_equal

TOPIC = "compacted"
SETTINGS = {"cleanup.policy": "compact", "segment.bytes": "2048", "delete.retention.ms": "500"} | COMPACT_SOON
# The records of a batch: K is kept, and a dot is superseded by the tombstone at the end of the log.
SHAPES = ("KKKKKKKK", "...KK.KK", "KK......", "........", "....K...", ".K.K.K.K")
# Batches without a survivor, enough to fill several segments.
LONG_GAP = 12
# Batches of tombstones with distinct keys. Each fills a segment, and expires into an empty batch.
TOMBSTONE_GAP = 4
# Less than any batch, and more than the whole log.
FETCH_BYTES = (64, 1 << 20)


class Log:
    """Writes batches, and knows which records must survive."""

    def __init__(self, stage: Stage, topic: str) -> None:
        self._stage, self.topic = stage, topic
        self._producers = {codec: stage.producer({"compression.type": codec, "linger.ms": 60_000}) for codec in CODECS}
        self._base_ms = int(time.time() * 1000) - 60_000
        self.end = 0
        self.survivors: list[tuple[int, Record]] = []

    def write(self, codec: str, shape: str) -> int:
        """Writes one batch and returns its first offset. X is the shared key's tombstone, and T another key's."""
        first, producer = self.end, self._producers[codec]
        acknowledged: list[object] = []

        def acknowledge(error: KafkaError | None, message: Message) -> None:
            acknowledged.append(error or message.offset())

        for offset, mark in enumerate(shape, first):
            key = {"K": b"kept-%d" % offset, "T": b"deleted-%0200d" % offset}.get(mark, b"deleted")
            value = None if mark in "XT" else b"%s-%d-" % (codec.encode(), offset) * 12
            # Timestamps do not only ascend, so thinning a batch can change its smallest and largest.
            record = Record(self._base_ms + offset * 37 % 101, key, value, (("offset", b"%d" % offset),))
            fields = {"timestamp": record.timestamp, "headers": list(record.headers)}
            producer.produce(self.topic, value, key, 0, on_delivery=acknowledge, **fields)
            if mark == "K":
                self.survivors.append((offset, record))
        self.end += len(shape)
        self._stage.wait(lambda: producer.flush(1) == 0, f"the batch at {first} is written")
        check_equal("acknowledged offsets", acknowledged, range(first, self.end))
        return first

    def wait_compacted(self) -> None:
        def stored() -> list[tuple[int, Record]]:
            return [record for batch in self._stage.stored(self.topic) for record in batch.records]

        self._stage.wait(
            lambda: all(each.value and each.key != b"deleted" for _, each in stored()), "tombstones expire"
        )
        check_equal("the stored records", stored(), self.survivors)


def check_thinned(batches: list[wire.Batch]) -> None:
    thinned = {batch.codec for batch in batches if len(batch.records) <= batch.last_offset - batch.base_offset}
    if thinned != set(wire.CODECS.values()):
        raise CheckFailed(f"only codecs {sorted(thinned)} have a thinned batch")


def check_clients(stage: Stage, log: Log, starts: list[int], clients: Iterable[str] = KINDS) -> None:
    expected = [record for start in starts for record in log.survivors if record[0] >= start]

    def check(client: str, fetch_bytes: int) -> None:
        got = scan(stage, KINDS[client], log.topic, fetch_bytes, starts, log.survivors[-1][0])
        check_equal(f"{client} with fetches of {fetch_bytes} bytes from {starts}", got, expected)

    with ThreadPoolExecutor(2) as pool:
        results = [pool.submit(check, *each) for each in product(clients, FETCH_BYTES)]
    if errors := [str(result.exception()) for result in results if result.exception()]:
        raise CheckFailed("\n".join(errors))


def check_expired_segments(stage: Stage) -> None:
    """kafka-go panics on a response with two empty batches in a row."""
    log = Log(stage, "expired")
    stage.topic("create", log.topic, {"segment.bytes": "2048", "delete.retention.ms": "500"})
    log.write("none", "KKKKKKKK")
    gap = [log.write("none", "TTTTTTTT") for _ in range(TOMBSTONE_GAP)]
    log.write("none", "KKKKKKKK")
    # Only now, so that all tombstones expire in the last pass. A later one would merge their segments.
    stage.topic("alter", log.topic, {"cleanup.policy": "compact", "undo.window.ms": "0"})
    log.wait_compacted()
    check_clients(stage, log, [0, gap[1]], ["kafka-go"])


def run(stage: Stage) -> None:
    check_expired_segments(stage)
    stage.topic("create", TOPIC, SETTINGS)
    log = Log(stage, TOPIC)
    log.write("none", "........")
    batches = {(codec, shape): log.write(codec, shape) for codec in CODECS for shape in SHAPES}
    long_gap = [log.write("none", "........") for _ in range(LONG_GAP)]
    # Compaction is at work on the first part by now.
    stage.crash(stage.leaders(TOPIC)[0])
    for codec in CODECS:
        log.write(codec, "..K..K..")
    end_gap = log.write("lz4", "....XX")
    log.wait_compacted()
    check_thinned(stage.stored(TOPIC))

    starts = [
        0,
        # Before, between and after the survivors of a batch.
        batches["none", "...KK.KK"] + 1,
        batches["gzip", "...KK.KK"] + 5,
        batches["snappy", "KK......"] + 4,
        # In a removed batch, in removed segments, and where only expired tombstones follow.
        batches["zstd", "........"] + 3,
        long_gap[LONG_GAP // 2],
        end_gap + 2,
    ]
    check_clients(stage, log, starts)

    # The gap now ends at a record of the active segment.
    stage.topic("alter", TOPIC, {"max.compaction.lag.ms": "86400000"})
    stage.crash(stage.leaders(TOPIC)[0])
    log.write("zstd", "K")
    check_clients(stage, log, [0, end_gap - 1, end_gap + 2])
