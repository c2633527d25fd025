"""A Kafka connection that is cheap enough to open by the thousand, and that can read slowly."""

import asyncio
import base64
import contextlib
import functools
import hashlib
import hmac
import os
import ssl
import time
from collections.abc import Iterable
from struct import iter_unpack, pack, unpack_from
from typing import Self

import crc32c

from .checks import CheckFailed
from .cluster import Cluster
from .lines import Record
from .routing import parse_metadata
from .wire import encode_batch

MIB = 1 << 20
NULL = pack(">h", -1)
salted_password = functools.cache(hashlib.pbkdf2_hmac)


def string(text: str) -> bytes:
    return pack(">h", len(text)) + text.encode()


def one_topic(topic: str, partitions: list[bytes]) -> bytes:
    return pack(">i", 1) + string(topic) + pack(">i", len(partitions)) + b"".join(partitions)


class Link:
    """Has one request in flight. Methods return error codes unless they say otherwise."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    @classmethod
    async def open(cls, port: int, tls: ssl.SSLContext | None = None) -> Self:
        return cls(
            *await asyncio.open_connection("127.0.0.1", port, ssl=tls, ssl_handshake_timeout=600 if tls else None)
        )

    def close(self) -> None:
        self._writer.transport.abort()

    async def call(self, api: int, version: int, body: bytes, pause: float = 0) -> bytes:
        """Returns the response, of which it reads little for `pause` seconds."""
        self._writer.write(pack(">ihhi", 10 + len(body), api, version, 0) + NULL + body)
        (size,) = unpack_from(">i", await self._reader.readexactly(8))
        await asyncio.sleep(pause)
        return await self._reader.readexactly(size - 4)

    async def metadata(self, topic: str) -> bytes:
        return await self.call(3, 4, pack(">i", 1) + string(topic) + b"\0")

    async def produce(self, topic: str, partitions: Iterable[int], batch: bytes) -> dict[int, int]:
        parts = [pack(">ii", partition, len(batch)) + batch for partition in partitions]
        answer = await self.call(0, 3, NULL + pack(">hi", -1, 120_000) + one_topic(topic, parts))
        return {row[0]: row[1] for row in iter_unpack(">ihqq", answer[10 + len(topic) : -4])}

    async def fetch(self, topic: str, partitions: Iterable[int], pause: float = 0) -> int:
        """Reads from offset 0 with the clients' default sizes. Returns the size of the response."""
        parts = [pack(">iqi", partition, 0, 1 << 20) for partition in partitions]
        return len(await self.call(1, 4, pack(">iiiib", -1, 500, 1, 50 << 20, 0) + one_topic(topic, parts), pause))

    async def commit(self, group: str, topic: str, partitions: int) -> int:
        """Commits 4,000 bytes of metadata for each partition."""
        await self.call(10, 1, string(group) + b"\0")
        parts = [pack(">iq", partition, 0) + string("m" * 4000) for partition in range(partitions)]
        answer = await self.call(8, 2, string(group) + pack(">ihq", -1, 0, -1) + one_topic(topic, parts))
        return int.from_bytes(answer[-2:], "big")

    async def init_producer(self, transactional_id: str) -> int:
        await self.call(10, 1, string(transactional_id) + b"\1")
        answer = await self.call(22, 0, string(transactional_id) + pack(">i", 60_000))
        return int.from_bytes(answer[4:6], "big")

    async def log_in(self, user: str, password: str) -> None:
        async def exchange(token: str) -> str:
            answer = await self.call(36, 0, pack(">i", len(token)) + token.encode())
            if any(answer[:2]):
                raise CheckFailed(f"the login failed: {answer!r}")
            return answer[8:].decode()

        await self.call(17, 1, string("SCRAM-SHA-256"))
        first = f"n={user},r=nonce"
        challenge = await exchange(f"n,,{first}")
        nonce, salt, rounds = (field[2:] for field in challenge.split(","))
        salted = salted_password("sha256", password.encode(), base64.b64decode(salt), int(rounds))
        key, last = hmac.digest(salted, b"Client Key", "sha256"), f"c=biws,r={nonce}"
        signature = hmac.digest(hashlib.sha256(key).digest(), f"{first},{challenge},{last}".encode(), "sha256")
        proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
        await exchange(f"{last},p={base64.b64encode(proof).decode()}")


def batch(size: int, producer_id: int | None = None) -> bytes:
    plain: bytes = encode_batch([Record(int(time.time() * 1000), b"key", os.urandom(size), ())])
    if producer_id is None:
        return plain
    covered = plain[21:43] + pack(">qhi", producer_id, 0, 0) + plain[57:]
    return plain[:17] + pack(">I", crc32c.crc32c(covered)) + covered


async def by_leader(cluster: Cluster, topic: str) -> dict[int, list[int]]:
    """The partitions that each running broker leads, by its port."""
    with contextlib.closing(await Link.open(cluster.port)) as link:
        _, leaders = parse_metadata(await link.metadata(topic))
    return {cluster.listener_port(each): [p for p in leaders if leaders[p] == each] for each in cluster.live}


async def write(cluster: Cluster, topic: str, partitions: range, data: bytes) -> None:
    """Writes a batch to each partition, in requests of up to 1 MiB. It follows leaders like any producer."""
    left, width = set(partitions), min(max(MIB // len(data), 1), 500)
    while left:
        for port, led in (await by_leader(cluster, topic)).items():
            if wanted := sorted(left.intersection(led)):
                with contextlib.closing(await Link.open(port)) as link:
                    for at in range(0, len(wanted), width):
                        errors = await link.produce(topic, wanted[at : at + width], data)
                        left -= {partition for partition, error in errors.items() if not error}
        await asyncio.sleep(0.2 if left else 0)
