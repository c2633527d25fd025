"""Finds the cluster's reactions to a failure in the brokers' metrics, and judges whether a fault explains them."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from suite.metrics import Metrics

FAILOVER, FAILURE_ROLL, ELECTION = "failovers", "failure rolls", "controller elections"
EVICTION, RESIGNATION, EXPIRY, STALL, DOWN = "evictions", "resignations", "expired sessions", "stalls", "brokers down"
# A planned move of a leader raises none of these.
COUNTERS = {
    FAILOVER: "sq_failovers_total",
    FAILURE_ROLL: 'sq_rolls_total{trigger="failure"}',
    EVICTION: "sq_replica_failures_total",
    RESIGNATION: "sq_leader_resignations_total",
    EXPIRY: "sq_session_expirations_total",
    STALL: "sq_stalls_total",
    DOWN: "sq_broker_departures_total",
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


def find(broker: int, peers: Iterable[int], earlier: Metrics, now: Metrics) -> Iterator[Incident]:
    """The incidents between two scrapes of a broker."""
    for kind, name in COUNTERS.items():
        blamed = {name: None if kind in (FAILOVER, FAILURE_ROLL) else broker}
        if kind in (EVICTION, DOWN):
            blamed = {f'{name}{{peer="{peer}"}}': peer for peer in peers}
        for series, failed in blamed.items():
            if amount := now.rise(series, earlier):
                yield Incident(kind, f"{series} rose by {amount} on broker {broker}", amount, failed)
