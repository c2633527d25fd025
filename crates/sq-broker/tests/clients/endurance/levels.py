"""Samples the brokers' resources and the producer's latency, and judges whether they level off."""

import contextlib
import os
import statistics
from pathlib import Path
from typing import NamedTuple

from suite.cluster import Cluster

MEMORY, DESCRIPTORS, FILES, DISK = RESOURCES = "memory MiB", "descriptors", "files", "disk MiB"
P50, P99 = LATENCIES = "ack p50 ms", "ack p99 ms"
# The last third may reach the middle third times the factor, plus the slack.
TOLERANCES = {MEMORY: (1.1, 2), DESCRIPTORS: (1.2, 5), FILES: (1.2, 10), DISK: (1.2, 8), P50: (1.5, 1), P99: (2, 5)}
MIB = 1 << 20


class Sample(NamedTuple):
    # From 0 to 1.
    progress: float
    # By measure and source: a broker, "all" for their sum, or "producer".
    values: dict[tuple[str, str], float]


def measure_broker(pid: int, data_dir: Path) -> dict[str, float]:
    sizes = []
    for folder, _, names in os.walk(data_dir):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                sizes.append(Path(folder, name).stat().st_size)
    resident_pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return {
        MEMORY: resident_pages * os.sysconf("SC_PAGE_SIZE") / MIB,
        DESCRIPTORS: len(os.listdir(f"/proc/{pid}/fd")),
        FILES: len(sizes),
        DISK: sum(sizes) / MIB,
    }


def take_sample(cluster: Cluster, progress: float, latencies_ms: list[float]) -> Sample:
    brokers = {each: measure_broker(process.pid, cluster.data_dir(each)) for each, process in cluster.processes.items()}
    values = {(name, f"broker {each}"): brokers[each][name] for name in RESOURCES for each in sorted(brokers)}
    values |= {(name, "all"): sum(each[name] for each in brokers.values()) for name in RESOURCES}
    # A window without an acknowledgement is the slowest possible.
    ordered = sorted(latencies_ms) or [float("inf")]
    values |= {(name, "producer"): ordered[int(len(ordered) * rank)] for name, rank in ((P50, 0.5), (P99, 0.99))}
    return Sample(progress, values)


def medians(samples: list[Sample], part: int, parts: int) -> dict[tuple[str, str], float]:
    """Covers one of the run's equal parts, counted from 0. Empty if that has no sample."""
    chosen = [each.values for each in samples if int(each.progress * parts) == part]
    return {key: statistics.median(each[key] for each in chosen) for key in (chosen[0] if chosen else ())}


def print_header(brokers: int) -> None:
    print("tenth", *(f"{name:>{5 * brokers}}" for name in RESOURCES), *LATENCIES, sep=" | ", flush=True)


def print_tenth(samples: list[Sample], tenth: int) -> None:
    if not (row := medians(samples, tenth, 10)):
        return
    each_broker = [(name, value) for (name, source), value in row.items() if source.startswith("broker")]
    cells = ["".join(f"{value:5.0f}" for name, value in each_broker if name == wanted) for wanted in RESOURCES]
    print(f"{tenth + 1:5}", *cells, *(f"{row[name, 'producer']:10.1f}" for name in LATENCIES), sep=" | ", flush=True)


def compare_thirds(samples: list[Sample], sources: tuple[str, ...]) -> list[str]:
    """Prints the medians of the middle and the last third. Returns what has grown beyond its tolerance."""
    middle, last = medians(samples, 1, 3), medians(samples, 2, 3)
    if not middle or not last:
        return ["a third of the run has no sample"]
    grown = []
    print(f"{'':22}{'middle':>8}{'last':>8}{'ratio':>8}{'limit':>8}")
    for name, (factor, slack) in TOLERANCES.items():
        for source in (each for each in sources if (name, each) in last):
            before, after, label = middle[name, source], last[name, source], f"{name}, {source}"
            limit = before * factor + slack
            print(f"{label:22}{before:8.1f}{after:8.1f}{after / before:8.2f}{limit:8.1f}")
            if after > limit:
                grown.append(f"{label} rose from {before:.1f} to {after:.1f}")
    return grown
