"""Loopback ports that stay free while their server restarts."""

import random
import socket

from .checks import CheckFailed

PORT_BLOCK = 32


def reserve_ports() -> tuple[int, socket.socket]:
    """Returns the first of a block of free ports, and a socket that keeps other tests out of the block.

    The block is below the ephemeral range, so no outgoing connection takes a port while its broker restarts.
    """
    blocks = range(12_000, 30_000, PORT_BLOCK)
    for first in random.SystemRandom().sample(blocks, len(blocks)):
        guard = socket.socket()
        try:
            guard.bind(("127.0.0.1", first))
            for port in range(first + 1, first + PORT_BLOCK):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            guard.close()
        else:
            return first + 1, guard
    raise CheckFailed("no free block of ports")
