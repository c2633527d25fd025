"""Watches the brokers' processes, logs and metrics while a run waits."""

import time
from collections import Counter, defaultdict
from collections.abc import Callable

from . import incidents
from .incidents import ELECTION, FAILURE_ROLL, Fault, Incident
from .report import Report
from .servers import BROKERS, Brokers, Metrics, process_status

POLL_SECONDS = 0.5
FAILURE_ROLLS = 'sq_rolls_total{trigger="failure"}'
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
        self._logs = {each: brokers.directory / f"broker-{each}.log" for each in BROKERS}
        self._log_positions = {each: path.stat().st_size for each, path in self._logs.items()}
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
            found = ((broker, name, metrics[name]) for broker, metrics in self.scrape().items() for name in wanted)
            return [f"{name} is {value:.0f} on broker {each}" for each, name, value in found if value != wanted[name]]

        self.wait(what, differences, interval_seconds=2)

    def poll(self) -> None:
        for broker, process in list(self._brokers.processes.items()):
            if process.poll() is None:
                self.check_memory(broker)
            else:
                self._report.fail(f"broker {broker} exited", f"code {process.returncode}")
                self._brokers.kill(broker)
                self._brokers.start(broker)
        for broker, path in self._logs.items():
            with path.open("rb") as log:
                log.seek(self._log_positions[broker])
                *lines, _unfinished = log.read().split(b"\n")
            for line in lines:
                self._log_positions[broker] += len(line) + 1
                for incident in incidents.find(broker, line.decode(errors="replace")):
                    self._judge(incident)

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
            last, self._last[process] = self._last.get(process, {}), metrics
            rises = defaultdict(int, {name: max(0, int(now) - int(last.get(name, 0))) for name, now in metrics.items()})
            for work, name in WORK.items():
                self._report.count(work, rises[name])
            for name in filter(rises.get, NEVER_RISE):
                self._report.fail(f"{name} rose", f"to {metrics[name]:.0f} on broker {broker}")
            if rolls := rises[FAILURE_ROLLS]:
                self._judge(Incident(FAILURE_ROLL, f"broker {broker} made {rolls}", rolls))
            if (term := metrics["sq_raft_term"]) > self._term:
                self._judge(Incident(ELECTION, f"the Raft term rose from {self._term:.0f} to {term:.0f}"))
                self._term = term
        return scraped

    def _judge(self, incident: Incident) -> None:
        self.incidents[incident.kind] += incident.amount
        if incident.is_explained_by(self.fault):
            self._report.count(incident.kind, incident.amount)
        elif self.judges_incidents:
            self._report.fail(f"{incident.kind} without a fault", incident.evidence)
        else:
            self._report.count(f"{incident.kind} without a fault", incident.amount)
