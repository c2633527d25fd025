"""Every client reads exactly the surviving records of a compacted topic, wherever it starts."""

import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product

from confluent_kafka import KafkaError, Message

from suite import wire
from suite.clients import CODECS, KINDS
from suite.deployment import CheckFailed
from suite.lines import Record

from .reading import scan
from .stage import COMPACT_SOON, Stage, check_equal

TOPIC = "compacted"
SETTINGS = {"cleanup.policy": "compact", "segment.bytes": "2048", "delete.retention.ms": "500"} | COMPACT_SOON
# The records of a batch: K is kept, and a dot is superseded by the tombstone at the end of the log.
SHAPES = ("KKKKKKKK", "...KK.KK", "KK......", "........", "....K...", ".K.K.K.K")
# Batches without a survivor, enough to fill several segments.
LONG_GAP = 12
# Less than any batch, and more than the whole log.
FETCH_BYTES = (64, 1 << 20)


class Log:
    """Writes batches, and knows which records must survive."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._producers = {codec: stage.producer({"compression.type": codec, "linger.ms": 60_000}) for codec in CODECS}
        self._base_ms = int(time.time() * 1000) - 60_000
        self.end = 0
        self.survivors: list[tuple[int, Record]] = []

    def write(self, codec: str, shape: str) -> int:
        """Writes one batch and returns its first offset. X in the shape is a tombstone."""
        first, producer = self.end, self._producers[codec]
        acknowledged: list[object] = []

        def acknowledge(error: KafkaError | None, message: Message) -> None:
            acknowledged.append(error or message.offset())

        for offset, mark in enumerate(shape, first):
            key = b"kept-%d" % offset if mark == "K" else b"deleted"
            value = None if mark == "X" else b"%s-%d-" % (codec.encode(), offset) * 12
            # Timestamps do not only ascend, so thinning a batch can change its smallest and largest.
            record = Record(self._base_ms + offset * 37 % 101, key, value, (("offset", b"%d" % offset),))
            fields = {"timestamp": record.timestamp, "headers": list(record.headers)}
            producer.produce(TOPIC, value, key, 0, on_delivery=acknowledge, **fields)
            if mark == "K":
                self.survivors.append((offset, record))
        self.end += len(shape)
        self._stage.wait(lambda: producer.flush(1) == 0, f"the batch at {first} is written")
        check_equal("acknowledged offsets", acknowledged, range(first, self.end))
        return first

    def wait_compacted(self) -> None:
        def stored() -> list[tuple[int, Record]]:
            return [record for batch in self._stage.stored(TOPIC) for record in batch.records]

        self._stage.wait(lambda: all(record.key != b"deleted" for _, record in stored()), "the deleted key is gone")
        check_equal("the stored records", stored(), self.survivors)


def check_thinned(batches: list[wire.Batch]) -> None:
    thinned = {batch.codec for batch in batches if len(batch.records) <= batch.last_offset - batch.base_offset}
    if thinned != set(wire.CODECS.values()):
        raise CheckFailed(f"only codecs {sorted(thinned)} have a thinned batch")


def check_clients(stage: Stage, log: Log, starts: list[int]) -> None:
    expected = [record for start in starts for record in log.survivors if record[0] >= start]

    def check(client: str, fetch_bytes: int) -> None:
        got = scan(stage, KINDS[client], TOPIC, fetch_bytes, starts, log.survivors[-1][0])
        check_equal(f"{client} with fetches of {fetch_bytes} bytes from {starts}", got, expected)

    with ThreadPoolExecutor(2) as pool:
        results = [pool.submit(check, *each) for each in product(KINDS, FETCH_BYTES)]
    if errors := [str(result.exception()) for result in results if result.exception()]:
        raise CheckFailed("\n".join(errors))


def run(stage: Stage) -> None:
    stage.topic("create", TOPIC, SETTINGS)
    log = Log(stage)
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
