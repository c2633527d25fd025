#!/usr/bin/env python3
"""Runs every feature at once on a secured cluster, through overload, kills and a rolling restart. See README.md."""

import argparse
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from endurance import levels, monitor, overload, workload
from endurance.incidents import ELECTION, FAILOVER, FAILURE_ROLL, Fault
from endurance.report import Report
from endurance.servers import BROKERS, RETENTION_CHECKS, Brokers, modelled_disk
from suite.checks import TIMEOUT, CheckFailed
from suite.clients import ROOT, TOOLS
from suite.cluster import Cluster
from suite.jobs import run_job
from suite.s3 import S3Server

# Each cycle kills one of the others. Broker 1 starts as the controller, which does the most work.
SPARED, *KILLED = BROKERS
# Parts of the run's length. The controller's outage and the rolling restart take what the cycles leave.
CYCLE, OVERLOAD, OUTAGE = 0.22, 0.025, 0.125
DOWN_SECONDS, MIN_OVERLOAD_SECONDS, MAX_OVERLOAD_SECONDS = 3, 4, 45
# Longer than `cluster.repair_delay_ms`.
MAX_OUTAGE_SECONDS = 40
JUDGED_FROM_MINUTES, SAMPLES, SAMPLE_SECONDS = 10, 6, 10
# The incidents after a kill show that the run would also notice those without a fault.
WORK = (*workload.WORK, *overload.WORK, *monitor.WORK, "deleted objects", FAILOVER, FAILURE_ROLL, ELECTION)
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def idle_seconds() -> float:
    """For each core of the machine."""
    idle, waiting = map(int, Path("/proc/stat").read_text().split()[4:6])
    return (idle + waiting) / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


class Soak:
    def __init__(self, options: argparse.Namespace, directory: Path, report: Report, cleanup: ExitStack) -> None:
        self.report, self.seconds, self.started = report, 60 * options.minutes, time.monotonic()
        self.partitions, self.judges_levels = options.partitions, options.minutes >= JUDGED_FROM_MINUTES
        # Longer than a fault may hold up a record, and short enough to level off within a cycle.
        self.retention_seconds = 60 + self.partitions // 50
        self.levels: list[levels.Sample] = []
        self.objects: set[str] = set()
        disks = cleanup.enter_context(ExitStack())
        self.bucket = cleanup.enter_context(closing(S3Server(options.minio, directory)))
        self.source = Cluster(options.sq, directory / "source", RETENTION_CHECKS, standalone=True)
        cleanup.callback(self.source.close)
        self.brokers = cleanup.enter_context(closing(Brokers(options.sq, directory, self.bucket, options.memory_mib)))
        if options.disk != "local":
            for broker in BROKERS:
                disks.enter_context(modelled_disk(options.sq_bench, options.disk, self.brokers.disk(broker)))
        self.bucket.start()
        self.source.form(1)
        self.brokers.set_up()
        self.monitor = monitor.Monitor(self.brokers, report, options.memory_mib, TIMEOUT + self.partitions / 50)
        self.monitor.judges_incidents = not options.busy_machine
        self.workload = workload.Workload(self.brokers, self.source, self.partitions, report)

    def run(self) -> None:
        workload.create_topics(self.brokers, self.source, self.partitions, self.retention_seconds)
        with self.phase("first writes"):
            self.workload.start()
            self.settle()
        for cycle, broker in enumerate(KILLED if self.judges_levels else KILLED[:1], 1):
            with self.phase(f"overload {cycle}"):
                self.overload()
            with self.phase(f"recovery {cycle}"):
                self.catch_up()
            with self.phase(f"kill of broker {broker}"):
                self.kill(broker, DOWN_SECONDS)
            with self.phase(f"steady load {cycle}"):
                self.measure_levels(self.started + cycle * CYCLE * self.seconds)
        with self.phase("kill of the controller"):
            self.kill(self.brokers.wait_healthy(), min(MAX_OUTAGE_SECONDS, OUTAGE * self.seconds))
        for broker in BROKERS:
            with self.phase(f"restart of broker {broker}"):
                self.restart(broker)
        with self.phase("last steady load"):
            self.monitor.sleep(self.started + self.seconds - time.monotonic())
            self.monitor.wait("retention has deleted records", self.workload.untrimmed, interval_seconds=3)
        with self.phase("final checks"):
            self.check_records()
        self.check_totals()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Prints a line at its end. An error ends only the phase."""
        self.report.phase = name
        began, idle = time.monotonic(), idle_seconds()
        with self.report.catching("an error"):
            yield
        with self.report.catching("an error afterwards"):
            self.brokers.start(*(each for each in BROKERS if each not in self.brokers.live))
            self.monitor.scrape()
            self.list_objects()
        now, steady, sweeper = time.monotonic(), self.workload.steady, self.workload.sweeper
        facts = [
            f"{now - began:4.0f} s",
            f"CPU {1 - (idle_seconds() - idle) / (now - began):4.0%}",
            f"slowest write {steady.longest_seconds:.1f} s (wide {sweeper.longest_seconds:.1f} s)",
            f"peak MiB {' '.join(map(str, self.monitor.peaks_mib.values()))}",
            *(
                f"{count} {kind}"
                for kind in (FAILOVER, FAILURE_ROLL, ELECTION)
                if (count := self.monitor.incidents[kind])
            ),
        ]
        print(time.strftime("%H:%M:%S", time.gmtime()), f"{name:22}", ", ".join(facts), flush=True)
        self.monitor.fault = None
        self.monitor.incidents.clear()
        steady.longest_seconds = sweeper.longest_seconds = 0

    def catch_up(self) -> None:
        ledger = self.workload.ledger
        self.monitor.wait("the groups have caught up", partial(ledger.behind, ledger.written.copy()))

    def settle(self) -> None:
        """A partition may notice a fault only at its next write, so this writes to all of them."""
        self.monitor.wait_metrics("the cluster is healthy", monitor.HEALTHY)
        self.workload.sweep.set()
        self.monitor.wait("every partition is written", self.workload.sweep.is_set)
        self.catch_up()

    def overload(self) -> None:
        seconds = min(MAX_OVERLOAD_SECONDS, max(MIN_OVERLOAD_SECONDS, OVERLOAD * self.seconds))
        clients = overload.Overload(self.workload, seconds)
        try:
            self.monitor.sleep(seconds)
        finally:
            clients.stop.set()
        self.monitor.wait("the overload's clients have finished", clients.running)

    def begin_fault(self, broker: int) -> None:
        self.brokers.run("cluster", "safe-to-stop", broker, f"--wait={TIMEOUT:.0f}s")
        self.monitor.fault = Fault(broker, bool(self.monitor.scrape()[broker]["sq_raft_is_leader"]))

    def kill(self, broker: int, down_seconds: float) -> None:
        self.begin_fault(broker)
        self.brokers.kill(broker)
        self.monitor.sleep(down_seconds)
        self.brokers.start(broker)
        self.settle()

    def restart(self, broker: int) -> None:
        self.begin_fault(broker)
        process, end = self.brokers.processes[broker], time.monotonic() + TIMEOUT
        process.terminate()
        while process.poll() is None and time.monotonic() < end:
            self.monitor.check_memory(broker)
            time.sleep(0.1)
        self.brokers.kill(broker)
        if process.returncode:
            self.report.fail("no clean stop after SIGTERM", f"exit code {process.returncode}")
        self.brokers.start(broker)
        self.settle()

    def list_objects(self) -> int:
        before, self.objects = self.objects, set(self.bucket.list_all(""))
        self.report.count("deleted objects", len(before - self.objects))
        return len(self.objects)

    def measure_levels(self, end: float) -> None:
        """To be judged, a cycle goes on until retention has deleted what its overload and its kill left."""
        samples, interval = (SAMPLES, SAMPLE_SECONDS) if self.judges_levels else (1, 2)
        least_seconds = self.retention_seconds if self.judges_levels else 0
        self.monitor.sleep(max(least_seconds, end - time.monotonic() - samples * interval))
        self.levels.append(levels.lowest([self.take_sample(interval) for _ in range(samples)]))
        # What late balancing has left goes with the retention, and a leak stays.
        end = time.monotonic() + self.retention_seconds
        while len(self.levels) == len(KILLED) and levels.grown(self.levels) and time.monotonic() < end:
            self.levels[-1] = levels.lowest([self.levels[-1], self.take_sample(interval)])

    def take_sample(self, seconds: float) -> levels.Sample:
        self.workload.steady.latencies_ms = []
        self.monitor.sleep(seconds)
        latencies_ms = self.workload.steady.latencies_ms.copy()
        brokers = {
            each: levels.measure_broker(self.brokers.processes[each].pid, self.brokers.data_dir(each), metrics)
            for each, metrics in self.monitor.scrape().items()
        }
        return levels.sample(brokers, SPARED, self.list_objects(), latencies_ms)

    def check_records(self) -> None:
        load, wait = self.workload, self.monitor.wait
        load.writers.stop.set()
        wait("every record is acknowledged", load.writers.running)
        wait("every record is read", load.ledger.unread)
        with self.report.catching("the groups' offsets"):
            wait("the groups have committed their offsets", load.uncommitted, interval_seconds=2)
        with self.report.catching("the compacted topic"):
            wait("no key is stored twice", load.check_compacted, interval_seconds=2)
        with self.report.catching("the backup"):
            self.brokers.run("backup", "--verify", f"--wait={TIMEOUT:.0f}s")
        load.ledger.check_end()
        self.monitor.wait_metrics("no work is left", monitor.AT_REST)
        self.monitor.check_series()
        load.readers.stop.set()
        wait("the consumers have left their groups", load.readers.running)

    def check_totals(self) -> None:
        print(", ".join(f"{count} {work}" for work, count in sorted(self.report.work.items())))
        if missing := [work for work in WORK if not self.report.work[work]]:
            self.report.fail("a feature did no work", f"the run had no {', '.join(missing)}")
        # A cycle without levels has reported its error.
        if len(self.levels) > 1:
            levels.print_table(self.levels)
            levels.judge(self.levels, self.report)
        elif not self.judges_levels:
            print(f"the levels are not judged below {JUDGED_FROM_MINUTES} minutes")


def ignore_signals() -> None:
    for each in SIGNALS:
        signal.signal(each, lambda *_: None)


def interrupt(*_: object) -> None:
    # A second signal must not end the clean-up.
    ignore_signals()
    raise KeyboardInterrupt


def run_soak(options: argparse.Namespace, directory: Path) -> None:
    print(f"logs: {directory}", flush=True)
    logging.basicConfig(filename=directory / "clients.log", format="%(asctime)s %(threadName)s: %(message)s")
    report = Report()
    with report.catching("the clean-up"), ExitStack() as cleanup, report.catching("the run ended early"):
        try:
            for each in SIGNALS:
                # As under nohup, an ignored SIGHUP stays ignored.
                if each != signal.SIGHUP or signal.getsignal(each) != signal.SIG_IGN:
                    signal.signal(each, interrupt)
            Soak(options, directory, report, cleanup).run()
        except KeyboardInterrupt:
            raise CheckFailed("interrupted") from None
        finally:
            ignore_signals()
    if failures := report.failures():
        raise CheckFailed("\n    ".join(failures))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--sq", type=Path, default=TOOLS.parent / "release/sq", help="binary under test")
    parser.add_argument("--sq-bench", type=Path, default=TOOLS.parent / "release/sq-bench", help="serves the disks")
    parser.add_argument("--minio", type=Path, default=ROOT / "target/s3/bin/minio", help="the S3 server's binary")
    parser.add_argument("--minutes", type=float, default=30, help="length of the run; slow recoveries extend it")
    parser.add_argument("--partitions", type=int, default=5000, help="partitions of the largest topic")
    parser.add_argument("--memory-mib", type=int, default=1024, help="memory of each broker")
    parser.add_argument(
        "--disk", choices=("ext4", "xfs", "local"), default="ext4", help="a modelled disk, or the machine's own"
    )
    parser.add_argument(
        "--busy-machine", action="store_true", help="allow failovers without a fault: other programs may stall a broker"
    )
    options = parser.parse_args()
    is_modelled = options.disk != "local"
    if not 1 <= options.minutes < float("inf"):
        parser.error("--minutes must be at least 1")
    if not 1 <= options.partitions <= 10_000:
        parser.error("--partitions must be from 1 to 10000")
    if is_modelled and os.geteuid():
        parser.error("modelled disks need root; run as root, or pass --disk local")
    for binary in (options.sq, options.minio, *([options.sq_bench] if is_modelled else [])):
        if not binary.is_file():
            parser.error(f"{binary} is missing; `bash .ci/run soak` builds and installs what this test needs")
    return 1 if run_job("soak", partial(run_soak, options)) else 0


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    # After a failure, clients may still be waiting for the brokers inside librdkafka.
    os._exit(code)
