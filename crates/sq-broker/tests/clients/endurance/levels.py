"""Samples the brokers' resources and the producer's latency, and judges whether they level off."""

import os
import subprocess
from pathlib import Path

from suite.metrics import Metrics

from .report import Report
from .servers import process_status

MEMORY, DESCRIPTORS, THREADS, FILES, DISK = "memory MiB", "descriptors", "threads", "files", "disk MiB"
METADATA, OBJECTS, P50, P99 = "metadata KiB", "bucket objects", "ack p50 ms", "ack p99 ms"
# The last cycle may reach the highest earlier level times the factor, plus the slack.
TOLERANCES = {
    MEMORY: (1.1, 16),
    DESCRIPTORS: (1.2, 20),
    THREADS: (1.3, 48),
    FILES: (1.2, 50),
    DISK: (1.2, 32),
    METADATA: (1.2, 8),
    OBJECTS: (1.2, 50),
    P50: (2, 20),
    P99: (3, 200),
}
# These have limits, and may take longer than a run to reach them.
CACHES = ('sq_memory_used_bytes{pool="tail_cache"}', "sq_remote_cache_bytes")
MIB = 1 << 20

# By measure and source.
Sample = dict[tuple[str, str], float]


def measure_broker(pid: int, data_dir: Path, metrics: Metrics) -> dict[str, float]:
    # It fails if a file is deleted meanwhile, but lists the others. The journal has a limit, like the caches.
    find = ["find", str(data_dir), "-name", "@journal", "-prune", "-o", "-printf", r"%k\n"]
    sizes_kib = subprocess.run(find, capture_output=True, check=False).stdout.split()
    status = process_status(pid)
    return {
        MEMORY: status["VmRSS"] / 1024 - sum(metrics[each] for each in CACHES) / MIB,
        DESCRIPTORS: len(os.listdir(f"/proc/{pid}/fd")),
        THREADS: status["Threads"],
        FILES: len(sizes_kib),
        DISK: sum(map(int, sizes_kib)) / 1024,
        METADATA: metrics["sq_metadata_bytes"] / 1024,
    }


def sample(brokers: dict[int, dict[str, float]], spared: int, objects: int, latencies_ms: list[float]) -> Sample:
    values = {(name, "all brokers"): sum(each[name] for each in brokers.values()) for name in brokers[spared]}
    values[METADATA, "all brokers"] = max(each[METADATA] for each in brokers.values())
    # A restart would hide a leak of these.
    values |= {(name, f"broker {spared}"): brokers[spared][name] for name in (MEMORY, DESCRIPTORS, THREADS)}
    # A window without an acknowledgement is the slowest possible.
    ordered = sorted(latencies_ms) or [float("inf")]
    values |= {(name, "producer"): ordered[int(len(ordered) * rank)] for name, rank in ((P50, 0.5), (P99, 0.99))}
    return values | {(OBJECTS, "cluster"): objects}


def lowest(samples: list[Sample]) -> Sample:
    """A cycle's level. A leak raises the lowest sample, and a burst does not."""
    # A scrape may omit the size of the metadata.
    return {key: min((each[key] for each in samples if each[key]), default=0) for key in samples[0]}


def limit(levels: list[Sample], key: tuple[str, str]) -> float:
    factor, slack = TOLERANCES[key[0]]
    return max(each[key] for each in levels[:-1]) * factor + slack


def grown(levels: list[Sample]) -> list[tuple[str, str]]:
    return [key for key, last in levels[-1].items() if last > limit(levels, key)]


def print_table(levels: list[Sample]) -> None:
    print(f"{'':26}", *(f"  cycle {each + 1}" for each in range(len(levels))), "    limit")
    for key in sorted(levels[-1]):
        print(f"{', '.join(key):26}", *(f"{each[key]:9.0f}" for each in levels), f"{limit(levels, key):9.0f}")


def judge(levels: list[Sample], report: Report) -> None:
    for key, last in levels[-1].items():
        if key in grown(levels):
            report.fail(f"{', '.join(key)} grew", ", ".join(f"{each[key]:.0f}" for each in levels))
        elif not last:
            report.fail(f"{', '.join(key)} was not measured", "it is 0")
