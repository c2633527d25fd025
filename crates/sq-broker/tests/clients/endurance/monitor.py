"""Watches the brokers' processes and metrics while a run waits."""

import time
from collections import Counter
from collections.abc import Callable

from suite.metrics import Metrics

from . import incidents
from .incidents import ELECTION, Fault, Incident
from .report import Report
from .servers import BROKERS, Brokers, process_status

POLL_SECONDS = 0.5
# Only the broker that serves such a client or group has these. Some broker must have each by the end of the run.
SPARSE = ("sq_client_throttled_seconds_total", "sq_share_backlog_records")
# A scrape leaves these out if they take too long, as under overload or without a controller. The last scrapes must have them.
TIMED = ("sq_set_aside_directories", "sq_transactions_open", "sq_raft_term")
WORK = {
    "rolls by size": 'sq_rolls_total{trigger="size"}',
    "journal checkpoints": "sq_journal_checkpoints_total",
    "compaction passes": "sq_compaction_passes_total",
    "bytes uploaded": "sq_remote_uploaded_bytes_total",
    "bytes cached from the bucket": "sq_remote_cache_bytes",
    "bytes mirrored": "sq_mirror_copied_bytes_total",
    "seconds throttled": "sq_client_throttled_seconds_total",
}
NEVER_RISE = (
    "sq_task_panics_total",
    "sq_disk_errors_total",
    "sq_journal_failed_checkpoints_total",
    "sq_lost_segments",
    "sq_set_aside_directories",
    "sq_remote_damaged_objects",
    "sq_remote_contested",
    "sq_mirror_failed_partitions",
    "sq_mirror_missed_records_total",
    "sq_authorization_denials_total",
)
HEALTHY = {
    "sq_ready": 1,
    "sq_brokers_alive": len(BROKERS),
    "sq_offline_partitions": 0,
    "sq_under_replicated_partitions": 0,
}
AT_REST = HEALTHY | {
    "sq_damaged_replicas": 0,
    "sq_transactions_open": 0,
    "sq_share_backlog_records": 0,
    "sq_compaction_failing_partitions": 0,
    "sq_remote_failing_partitions": 0,
    "sq_remote_manifest_failing": 0,
    "sq_mirror_failing": 0,
}


class Monitor:
    """Create it once the cluster has formed."""

    def __init__(self, brokers: Brokers, report: Report, memory_mib: int, timeout_seconds: float) -> None:
        self.fault: Fault | None = None
        self.judges_incidents = True
        self.incidents: Counter[str] = Counter()
        self.peaks_mib = dict.fromkeys(BROKERS, 0)
        self._brokers, self._report = brokers, report
        self._memory_mib, self._timeout_seconds = memory_mib, timeout_seconds
        self._seen: set[str] = set()
        # By process, because a restart resets the counters.
        self._last: dict[object, Metrics] = {each: brokers.scrape(id) for id, each in brokers.processes.items()}
        self._term = max(each["sq_raft_term"] for each in self._last.values())

    def sleep(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            time.sleep(min(left, POLL_SECONDS))
            self.poll()

    def wait(self, what: str, pending: Callable[[], object], interval_seconds: float = POLL_SECONDS) -> None:
        """Waits until nothing is `pending`. A timeout is reported, and the run goes on."""
        end = time.monotonic() + self._timeout_seconds
        while left := pending():
            if time.monotonic() > end:
                self._report.fail(f"timed out waiting until {what}", f"{left!s:.400}")
                return
            self.sleep(interval_seconds)

    def wait_metrics(self, what: str, wanted: dict[str, int]) -> None:
        def differences() -> list[str]:
            return [
                f"{name} is {metrics.get(name, 'missing')} on broker {broker}"
                for broker, metrics in self.scrape().items()
                for name, value in wanted.items()
                if metrics.get(name) != value and (name in metrics or name not in SPARSE)
            ]

        self.wait(what, differences, interval_seconds=2)

    def poll(self) -> None:
        for broker, process in list(self._brokers.processes.items()):
            if process.poll() is None:
                self.check_memory(broker)
            else:
                self._report.fail(f"broker {broker} exited", f"code {process.returncode}")
                self._brokers.kill(broker)
                self._brokers.start(broker)

    def check_memory(self, broker: int) -> None:
        # The kernel keeps the peak, so none is missed between two polls.
        peak_mib = process_status(self._brokers.processes[broker].pid).get("VmHWM", 0) >> 10
        if peak_mib > max(self._memory_mib, self.peaks_mib[broker]):
            self._report.fail(f"broker {broker} exceeded its {self._memory_mib} MiB of memory", f"{peak_mib} MiB")
        self.peaks_mib[broker] = max(peak_mib, self.peaks_mib[broker])

    def scrape(self) -> dict[int, Metrics]:
        self.poll()
        scraped = {broker: self._brokers.scrape(broker) for broker in self._brokers.live}
        for broker, metrics in scraped.items():
            process = self._brokers.processes[broker]
            last = self._last.setdefault(process, Metrics())
            with self._report.catching(f"the metrics of broker {broker}"):
                self._compare(broker, last, metrics)
            last.update(metrics)
            self._seen.update(metrics)
        return scraped

    def check_series(self) -> None:
        """Fails if a series that may be absent for a while has stayed so."""

        def missing() -> list[str]:
            timed = [name for metrics in self.scrape().values() for name in TIMED if name not in metrics]
            return timed + [name for name in SPARSE if name not in self._seen]

        self.wait("no series is missing", missing, interval_seconds=2)

    def _compare(self, broker: int, last: Metrics, metrics: Metrics) -> None:
        absent = {*SPARSE, *TIMED}.difference(metrics)
        for incident in incidents.find(broker, BROKERS, last, metrics):
            self._judge(incident)
        if "sq_raft_term" not in absent and (term := metrics["sq_raft_term"]) > self._term:
            self._judge(Incident(ELECTION, f"the Raft term rose from {self._term:.0f} to {term:.0f}"))
            self._term = term
        for work, name in WORK.items():
            if name not in absent:
                self._report.count(work, metrics.rise(name, last))
        for name in NEVER_RISE:
            if name not in absent and metrics.rise(name, last):
                self._report.fail(f"{name} rose", f"to {metrics[name]:.0f} on broker {broker}")

    def _judge(self, incident: Incident) -> None:
        self.incidents[incident.kind] += incident.amount
        if incident.is_explained_by(self.fault):
            self._report.count(incident.kind, incident.amount)
        elif self.judges_incidents:
            self._report.fail(f"{incident.kind} without a fault", incident.evidence)
        else:
            self._report.count(f"{incident.kind} without a fault", incident.amount)
