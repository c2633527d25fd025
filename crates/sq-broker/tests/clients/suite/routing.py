"""Sends the requests of `wire.Connection` to the partition leader when it talks to a cluster."""

import functools
import io
import struct
import time
from collections.abc import Callable
from typing import Any

# UNKNOWN_TOPIC_OR_PARTITION, LEADER_NOT_AVAILABLE, NOT_LEADER_OR_FOLLOWER
RETRIABLE = ("error 3", "error 5", "error 6")
TIMEOUT = 60


def parse_metadata(response: bytes) -> tuple[dict[int, int], dict[int, int]]:
    """Returns ports by broker and leaders by partition, from a Metadata v4 response for one topic."""
    stream = io.BytesIO(response)

    def number(code: str = ">i") -> int:
        return struct.unpack(code, stream.read(struct.calcsize(code)))[0]

    def string() -> bytes:
        return stream.read(max(number(">h"), 0))

    ports, leaders = {}, {}
    _throttle = number()
    for _ in range(number()):
        broker, _host, port, _rack = number(), string(), number(), string()
        ports[broker] = port
    _cluster, _controller, _topics = string(), number(), number()
    _error, _name, _internal = number(">h"), string(), number(">b")
    for _ in range(number()):
        _error, partition, leader = number(">h"), number(), number()
        _replicas, _isr = stream.read(4 * number()), stream.read(4 * number())
        leaders[partition] = leader
    return ports, leaders


def follow_leader(error_type: type[Exception]) -> Callable[..., Any]:
    """Decorates a request method. A standalone broker's errors are never retried."""

    def decorate(request: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(request)
        def routed(connection: Any, topic: str, partition: int, *args: Any, **kwargs: Any) -> Any:
            deadline = time.monotonic() + TIMEOUT
            while True:
                try:
                    return request(connection, topic, partition, *args, **kwargs)
                except error_type as error:
                    if not str(error).endswith(RETRIABLE) or time.monotonic() > deadline:
                        raise
                    ports, leaders = parse_metadata(connection.metadata(topic))
                    if len(ports) == 1:
                        raise
                if leaders.get(partition) in ports:
                    connection.reconnect(ports[leaders[partition]])
                time.sleep(0.05)

        return routed

    return decorate
