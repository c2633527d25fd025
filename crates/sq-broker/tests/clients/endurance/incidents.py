"""Finds the cluster's reactions to a failure in the brokers' logs, and judges whether a fault explains them."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from .servers import BROKERS

FAILOVER, FAILURE_ROLL, ELECTION = "failovers", "failure rolls", "controller elections"
EVICTION, RESIGNATION, EXPIRY, STALL, DOWN = "evictions", "resignations", "expired sessions", "stalls", "brokers down"
# No metric counts these. A planned move of a leader logs none of them.
MESSAGES = {
    FAILOVER: "leader is down; starting failover",
    EVICTION: "replica write failed; placing new segments on other brokers",
    RESIGNATION: "resigning leadership",
    EXPIRY: "session expired",
    STALL: "this broker has stalled",
    DOWN: "cluster view changed",
}


class Fault(NamedTuple):
    broker: int
    is_controller: bool


class Incident(NamedTuple):
    kind: str
    evidence: str
    amount: int = 1
    # The broker that was taken to have failed, if that is known.
    broker: int | None = None

    def is_explained_by(self, fault: Fault | None) -> bool:
        if fault is None:
            return False
        if self.kind == ELECTION or (self.kind == EXPIRY and self.broker != fault.broker):
            return fault.is_controller
        return self.broker in (None, fault.broker)


def numbers(field: str, line: str) -> list[int]:
    """The value of a log line's field, which is a number or a set of them."""
    (value,) = re.findall(rf" {field}=([\[{{].*?[\]}}]|\S+)", line)
    return list(map(int, re.findall(r"\d+", value)))


def find(broker: int, line: str) -> Iterator[Incident]:
    kind = next((kind for kind, message in MESSAGES.items() if message in line), None)
    evidence = f"broker {broker} logged {line.strip()}"
    if kind == DOWN:
        yield from (Incident(kind, evidence, broker=each) for each in BROKERS if each not in numbers("alive", line))
    elif kind == FAILOVER:
        yield Incident(kind, evidence, amount=numbers("partitions", line)[0])
    elif kind:
        yield Incident(kind, evidence, broker=numbers("broker", line)[0] if kind == EVICTION else broker)
