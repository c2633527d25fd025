"""A cluster with a rack for each broker."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from .cluster import Cluster
from .metrics import Metrics


@contextlib.contextmanager
def three_racks(sq: Path, directory: Path, config: str = "") -> Iterator[Cluster]:
    """Broker N is in the rack `RACKN`, as librdkafka's tests expect."""
    with contextlib.closing(Cluster(sq, directory, config, steady=True, flags=("--http=127.0.0.1:0",))) as cluster:
        cluster.has_racks = True
        cluster.form(3)
        yield cluster


def metric(cluster: Cluster, series: str) -> float:
    """The sum over the running brokers, of which at least one must have the series."""
    return Metrics("".join(map(cluster.metrics, cluster.live)))[series]


def rack_bytes(cluster: Cluster) -> tuple[float, float]:
    """The fetched bytes that stayed in their rack, and those that did not."""
    return metric(cluster, "sq_fetch_same_rack_bytes_total"), metric(cluster, "sq_fetch_cross_rack_bytes_total")
