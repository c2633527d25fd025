"""A cluster with a rack for each broker."""

import contextlib
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from .cluster import Cluster


@contextlib.contextmanager
def three_racks(sq: Path, directory: Path, config: str = "") -> Iterator[Cluster]:
    """Broker N is in the rack `RACKN`, as librdkafka's tests expect."""
    # On a busy machine a broker may count as slow, and would then get no consumers.
    config += '\nhttp.listen = "127.0.0.1:0"\ncluster.slow_broker_ms = 0\n'
    with contextlib.closing(Cluster(sq, directory, config)) as cluster:
        cluster.has_racks = True
        for _ in range(3):
            cluster.add()
        cluster.wait_healthy()
        yield cluster


def metric(cluster: Cluster, series: str) -> float:
    """The sum over the running brokers."""
    total = 0.0
    for broker in cluster.live:
        url = re.findall(r"http://[\d.:]+", cluster.data_dir(broker).with_suffix(".out").read_text())[-1]
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url}/metrics") as response:
            lines = response.read().decode().splitlines()
        total += sum(float(line.split()[-1]) for line in lines if line.startswith(series))
    return total


def rack_bytes(cluster: Cluster) -> tuple[float, float]:
    """The fetched bytes that stayed in their rack, and those that did not."""
    return metric(cluster, "sq_fetch_same_rack_bytes"), metric(cluster, "sq_fetch_cross_rack_bytes")
