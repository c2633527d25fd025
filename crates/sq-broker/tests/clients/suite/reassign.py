"""The two reassignment requests, which confluent-kafka lacks, in version 0 as sarama and kafka-go send them."""

import io
import struct
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from . import wire
from .checks import CheckFailed

ALTER, LIST = 45, 46
TIMEOUT_MS = 60_000
NO_TAGS = b"\0"


class Ongoing(NamedTuple):
    replicas: list[int]
    adding: list[int]
    removing: list[int]


def _length(count: int) -> bytes:
    rest, encoded = count + 1, bytearray()
    while rest >= 0x80:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*encoded, rest])


def _ids(ids: Sequence[int]) -> bytes:
    return _length(len(ids)) + struct.pack(f">{len(ids)}i", *ids)


class _Response(io.BytesIO):
    def number(self, size: int) -> int:
        return int.from_bytes(self.read(size), signed=True)

    def length(self) -> int:
        """0 for null."""
        value, shift = 0, 0
        while (byte := self.read(1)[0]) & 0x80:
            value, shift = value | (byte & 0x7F) << shift, shift + 7
        return max((value | byte << shift) - 1, 0)

    def ids(self) -> list[int]:
        return [self.number(4) for _ in range(self.length())]

    def error(self) -> str:
        code, message = self.number(2), self.read(self.length()).decode()
        return f"error {code}: {message}" if code else ""


class Connection(wire.Connection):
    def _about(self, api: int, topic: str, partitions: bytes) -> tuple[_Response, int]:
        """Returns the response at the topic's first partition, and the number of its partitions."""
        topics = _length(1) + _length(len(topic)) + topic.encode() + partitions + NO_TAGS
        response = _Response(self._call(api, 0, NO_TAGS + struct.pack(">i", TIMEOUT_MS) + topics + NO_TAGS))
        # The header's tags and the throttle time.
        response.read(5)
        if error := response.error():
            raise CheckFailed(f"API {api}: {error}")
        if not response.length():
            return response, 0
        response.read(response.length())
        return response, response.length()

    def try_reassign(self, topic: str, plan: Mapping[int, Sequence[int]]) -> str:
        """Returns the first error, if any."""
        entries = (struct.pack(">i", index) + _ids(brokers) + NO_TAGS for index, brokers in plan.items())
        response, count = self._about(ALTER, topic, _length(len(plan)) + b"".join(entries))
        for _ in range(count):
            index, error, _tags = response.number(4), response.error(), response.read(1)
            if error:
                return f"{topic}-{index}: {error}"
        return ""

    def reassign(self, topic: str, plan: Mapping[int, Sequence[int]]) -> None:
        if error := self.try_reassign(topic, plan):
            raise CheckFailed(error)

    def ongoing(self, topic: str, partitions: Sequence[int]) -> dict[int, Ongoing]:
        response, count = self._about(LIST, topic, _ids(partitions))
        found = {}
        for _ in range(count):
            index = response.number(4)
            found[index] = Ongoing(response.ids(), response.ids(), response.ids())
            response.read(1)
        return found
