#!/usr/bin/env python3
"""Runs a cluster through rolls, retention, compaction, transactions and restarts. Its resource use must level off."""

import argparse
import re
import sys
import time
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path

from endurance import levels
from endurance.workload import COMPACTED, PARTITIONS, PLAIN, TRANSACTIONAL, Workload
from scenarios.stage import Stage
from suite import wire
from suite.checks import TIMEOUT, CheckFailed
from suite.clients import TOOLS
from suite.cluster import Cluster
from suite.jobs import run_job

BROKERS = 4
# A restart would hide a leak. Broker 1 is spared because it starts as the controller, which does the most work.
SPARED, RESTARTED = 1, (2, 3, 4)
JUDGED_FROM_MINUTES = 10
DOWN_SECONDS = 3
# At their default sizes, the tail cache and the journal could still be filling at the end, and look like leaks.
CONFIG = """
limits.tail_cache_bytes = "1MiB"
journal.max_bytes = "16MiB"
retention_check_interval_ms = 1000
http.listen = "127.0.0.1:0"
"""
COUNTERS = {"rolls": "sq_rolls_total", "compaction passes": "sq_compaction_passes_total"}


class Soak(Stage):
    def __init__(self, sq: Path, directory: Path, minutes: float) -> None:
        super().__init__(sq, directory, BROKERS, CONFIG, steady=False)
        assert isinstance(self.brokers, Cluster)
        self.cluster, self.seconds = self.brokers, 60 * minutes
        self.events: Counter[str] = Counter()

    def create_topics(self) -> None:
        # Longer than a consumer pauses for a restart, and short enough to level off within the first third.
        kept_seconds = int(min(60, max(20, self.seconds / 10)))
        topics = {
            PLAIN: {"retention.ms": f"{kept_seconds}s"},
            TRANSACTIONAL: {"retention.bytes": f"{4 * kept_seconds}KiB"},
            COMPACTED: {"cleanup.policy": "compact", "max.compaction.lag.ms": "10s", "delete.retention.ms": "10s"},
        }
        for name, settings in topics.items():
            flags = f"--partitions={PARTITIONS}", "--replication-factor=3"
            self.topic("create", name, settings | {"segment.bytes": "32KiB"}, *flags)
            self.leaders(name)

    def run(self, workload: Workload) -> list[levels.Sample]:
        """Samples and restarts the brokers, and prints each tenth of the run as it ends."""
        sample_seconds, restart_seconds = min(5, self.seconds / 60), min(120, self.seconds / 4)
        samples: list[levels.Sample] = []
        started, restarts = time.monotonic(), 0
        levels.print_header(BROKERS)
        for tenth in range(10):
            while (elapsed := time.monotonic() - started) < self.seconds * (tenth + 1) / 10:
                if elapsed > (restarts + 0.5) * restart_seconds:
                    self.restart(RESTARTED[restarts % len(RESTARTED)], is_graceful=restarts % 2 == 0)
                    restarts += 1
                time.sleep(sample_seconds)
                self.cluster.check_alive()
                workload.check()
                progress = (time.monotonic() - started) / self.seconds
                samples.append(levels.take_sample(self.cluster, progress, workload.take_latencies_ms()))
            levels.print_tenth(samples, tenth)
        return samples

    def restart(self, broker: int, is_graceful: bool) -> None:
        self.add_counters(broker)
        (self.cluster.stop if is_graceful else self.cluster.kill)(broker)
        time.sleep(DOWN_SECONDS)
        self.cluster.start(broker)
        self.cluster.wait_healthy()
        self.events["SIGTERM restarts" if is_graceful else "SIGKILL restarts"] += 1

    def add_counters(self, broker: int) -> None:
        """Call it once per process, at its end."""
        metrics = self.cluster.metrics(broker)
        for event, metric in COUNTERS.items():
            self.events[event] += sum(map(int, re.findall(rf"^{metric}\b.* (\d+)$", metrics, re.MULTILINE)))

    def check_events(self, workload: Workload) -> None:
        for broker in self.cluster.live:
            self.add_counters(broker)
        with wire.Connection(self.port, TIMEOUT) as connection:
            for topic, limit in ((PLAIN, "time"), (TRANSACTIONAL, "size")):
                starts = [connection.list_offset(topic, each, -2) for each in range(PARTITIONS)]
                self.events[f"offsets deleted by {limit}"] = sum(starts) if all(starts) else 0
        self.events.update({"records": workload.acknowledged, "commits": workload.commits, "aborts": workload.aborts})
        self.events.update({"SIGTERM restarts": 0, "SIGKILL restarts": 0})
        print(", ".join(f"{count} {event}" for event, count in self.events.items()), flush=True)
        if missing := [event for event, count in self.events.items() if not count]:
            raise CheckFailed(f"the run had no {', '.join(missing)}")
        # The workload fills about four segments a second.
        if self.events["rolls"] < self.seconds:
            raise CheckFailed("the run had less than one roll a second")


def run_soak(sq: Path, minutes: float, directory: Path) -> None:
    with Soak(sq, directory, minutes) as soak:
        soak.create_topics()
        with closing(Workload(soak)) as workload:
            samples = soak.run(workload)
            grown = levels.compare_thirds(samples, (f"broker {SPARED}", "all", "producer"))
            workload.finish()
            soak.check_events(workload)
    if minutes < JUDGED_FROM_MINUTES:
        print(f"levelling is not judged below {JUDGED_FROM_MINUTES} minutes")
    elif grown:
        raise CheckFailed("; ".join(grown))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sq", type=Path, default=TOOLS.parent / "release" / "sq", help="binary under test")
    parser.add_argument("--minutes", type=float, default=30, help="length of the run; 1 is a smoke run")
    options = parser.parse_args()
    if options.minutes < 1:
        parser.error("needs at least 1 minute")
    return 1 if run_job("soak", partial(run_soak, options.sq, options.minutes)) else 0


if __name__ == "__main__":
    sys.exit(main())
