"""More load than the cluster can take: small writes to every partition, large writes, and lagging consumers."""

import time
from contextlib import closing
from itertools import cycle, islice

from .clients import Sender, Threads, check, reading_from_start, to_end
from .ledger import Ledger
from .workload import BULK, BULK_PARTITIONS, WIDE_RECORD_BYTES, Workload

FLOODERS, LAGGING_CONSUMERS = 4, 20
BULK_RECORD_BYTES = 64 << 10
# For each second of the overload, but sent as fast as possible. A modelled disk keeps all that it was given in memory.
BULK_BYTES = 6 << 20
# A producer waits only when its queue is full, which shows that the cluster was the limit.
WORK = ("flood records", "waits to send flood records", "bulk records", "records read by lagging consumers")


class Overload(Threads):
    def __init__(self, workload: Workload, seconds: float) -> None:
        super().__init__(workload.report)
        self._workload, self._seconds = workload, seconds
        self.start("bulk producer", self._produce_bulk)
        for index in range(FLOODERS):
            self.start("flooding producer", self._flood, index)
        for _ in range(LAGGING_CONSUMERS):
            self.start("lagging consumer", self._lag)

    def _flood(self, index: int) -> None:
        # With idempotence, a connection would have only five requests in flight.
        settings = {"enable.idempotence": False, "batch.num.messages": 1, "queue.buffering.max.messages": 1500}
        share = len(self._workload.wide) // FLOODERS
        partitions = islice(cycle(self._workload.wide), index * share, None)
        with closing(Sender(self._workload.settings | settings, self._report, "flood records")) as sender:
            while not self.stop.is_set():
                partition = next(partitions)
                sender.send(partition, self._workload.ledger.unordered(partition, WIDE_RECORD_BYTES))

    def _produce_bulk(self) -> None:
        settings = self._workload.settings | {"queue.buffering.max.kbytes": 32 << 10}
        with closing(Sender(settings, self._report, "bulk records")) as sender:
            for index in range(int(self._seconds * BULK_BYTES / BULK_RECORD_BYTES)):
                if self.stop.is_set():
                    break
                partition = BULK, index % BULK_PARTITIONS
                sender.send(partition, self._workload.ledger.link(partition, BULK_RECORD_BYTES))

    def _lag(self) -> None:
        time.sleep(self._seconds / 2)
        settings = {"max.partition.fetch.bytes": 4 << 20, "queued.max.messages.kbytes": 1024}
        ledger = Ledger(self._report, from_start=False)
        with reading_from_start(self._workload.settings | settings, BULK, BULK_PARTITIONS) as consumer:
            for message in to_end(consumer, self._report, lambda: self.stop.is_set() and bool(ledger.next_offsets)):
                check(ledger, message)
                self._report.count("records read by lagging consumers")
                time.sleep(0.02)
