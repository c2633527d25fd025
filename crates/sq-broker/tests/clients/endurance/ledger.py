"""Checks every record without keeping it.

A record carries a checksum, its own number, and the number of the record that must precede it in its partition. A lost,
repeated, reordered or aborted record breaks that chain. A record without a promised order only has to arrive.
"""

import random
import struct
import threading
import zlib
from itertools import count

from .report import Report

LINK = struct.Struct(">qq")
CHECKSUM_BYTES, RECORD_BYTES = 4, 400
UNORDERED = -1
FILLER = random.Random(0).randbytes(64 << 10)

Partition = tuple[str, int]
Positions = dict[Partition, int]


def checksum(partition: Partition, body: bytes) -> bytes:
    return zlib.crc32(body, zlib.crc32(repr(partition).encode())).to_bytes(CHECKSUM_BYTES)


def encode(partition: Partition, number: int, previous: int, size_bytes: int) -> bytes:
    body = LINK.pack(number, previous) + FILLER[: size_bytes - LINK.size - CHECKSUM_BYTES]
    return checksum(partition, body) + body


class Ledger:
    def __init__(self, report: Report, from_start: bool = True) -> None:
        """Without `from_start`, a chain may begin at any record."""
        self.written: Positions = {}
        self.next_offsets: Positions = {}
        self._report, self._from_start = report, from_start
        self._read: Positions = {}
        self._unread: dict[int, Partition] = {}
        self._accepted: set[int] = set()
        self._numbers = count(1)
        self._lock = threading.Lock()

    def link(self, partition: Partition, size_bytes: int = RECORD_BYTES, pending: Positions | None = None) -> bytes:
        """Returns a chain's next record. A transaction adds its `pending` to `written` once it has committed."""
        positions = self.written if pending is None else pending
        previous = positions.get(partition, self.written.get(partition, 0))
        positions[partition] = next(self._numbers)
        return encode(partition, positions[partition], previous, size_bytes)

    def unordered(self, partition: Partition, size_bytes: int = RECORD_BYTES) -> bytes:
        number = next(self._numbers)
        self._unread[number] = partition
        return encode(partition, number, UNORDERED, size_bytes)

    def read(self, partition: Partition, offset: int, value: bytes) -> int:
        """Checks a record. Returns its number, or 0 if it is damaged."""
        if value[:CHECKSUM_BYTES] != checksum(partition, value[CHECKSUM_BYTES:]):
            self._report.fail("a damaged record", f"{partition} at offset {offset}")
            return 0
        number, previous = LINK.unpack_from(value, CHECKSUM_BYTES)
        with self._lock:
            last = self._read.get(partition, 0 if self._from_start else previous)
            next_offset = self.next_offsets.get(partition, 0)
            if previous == UNORDERED:
                self._unread.pop(number, None)
            # After a rebalance, a group reads again from its committed offset.
            elif offset >= next_offset or number > last:
                if previous != last or offset < next_offset:
                    example = f"{partition} at offset {offset}: {number} follows {last}, and should follow {previous}"
                    self._report.fail(f"a lost, repeated or aborted record in {partition[0]}", example)
                self._read[partition] = number
            self.next_offsets[partition] = max(next_offset, offset + 1)
        return number

    def confirm_accepted(self, number: int) -> None:
        with self._lock:
            if number in self._accepted:
                self._report.fail("a share group confirmed two acceptances of a record", number)
            self._accepted.add(number)

    def behind(self, written: Positions) -> list[Partition]:
        return [partition for partition, number in written.items() if self._read.get(partition, 0) < number]

    def unread(self) -> list[Partition]:
        return self.behind(self.written.copy()) + list(self._unread.copy().values())

    def check_end(self) -> None:
        for partition in self.unread():
            self._report.fail(f"a record of {partition[0]} was never read", partition)
        for partition, number in self._read.copy().items():
            if number > self.written.get(partition, 0):
                self._report.fail("an aborted record was read", partition)
