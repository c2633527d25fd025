"""Brokers on disks that can lose their power."""

import random
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.clients import HERE
from suite.cluster import Cluster
from suite.metrics import Metrics

from . import ledger, load
from .disk import Disk

# Checkpoints, recovery points and compaction passes come within seconds.
CONFIG = """
http.listen = "127.0.0.1:0"
log_level = "info,sq_storage::journal=debug"
journal.max_bytes = "16MiB"
recovery_point_bytes = "256KiB"
compaction.check_interval_ms = 500
group.log_partitions = 1
transaction.log_partitions = 1
"""
DAMAGE = ("sq_scrub_damage_total", "sq_lost_segments", "sq_set_aside_directories", "sq_damaged_replicas")


class Machines(Cluster):
    """`disks` has each broker's data disk, and then its journal disk if it has one."""

    def __init__(self, sq: Path, directory: Path, disks: dict[int, list[Disk]], seed: int, config: str) -> None:
        super().__init__(sq, directory, CONFIG + config, standalone=len(disks) == 1, steady=True)
        self.disks = disks
        self.all_disks = [disk for own in disks.values() for disk in own]
        self.rng = random.Random(seed)
        self.rounds = 0
        self.forgiven: dict[str, set[int]] = defaultdict(set)
        self._ledger = directory / "acknowledged.txt"
        self._ledger.touch()

    def data_dir(self, broker: int | str) -> Path:
        return self.disks[int(broker)][0].path / "sq"

    def launch(self, broker: int, flags: tuple[str, ...] = ()) -> None:
        super().launch(broker, (*flags, *(f"--set=journal.dir={disk.path}/sq" for disk in self.disks[broker][1:])))

    def set_up(self) -> None:
        self.form(len(self.disks))
        self._create(load.WIDE, load.PARTITIONS)
        self._create(load.ROLLING, load.PARTITIONS, "segment.bytes=65536")
        self._create(load.COMPACTED, 1, "segment.bytes=131072", "cleanup.policy=compact")
        self._create(load.TRANSACTIONAL, load.TRANSACTION_PARTITIONS, "segment.bytes=65536")

    def _create(self, topic: str, partitions: int, *settings: str) -> None:
        self.run("topic", "create", topic, f"--partitions={partitions}", *(f"--config={each}" for each in settings))

    def scrape(self, broker: int) -> Metrics:
        return Metrics(self.metrics(broker))

    def readiness(self, broker: int) -> str:
        url = self.wait_output(broker, r"(?m)^console .*?(http\S+)\n")
        try:
            with build_opener(ProxyHandler({})).open(f"{url}/readyz", timeout=TIMEOUT) as response:
                return response.read().decode().strip()
        except HTTPError as error:
            return error.read().decode().strip()

    def wait_all(self, condition: Callable[[int], object], what: str) -> None:
        wait_until(lambda: all(map(condition, self.live)), what)

    def wait_ready(self) -> None:
        self.wait_all(lambda broker: self.readiness(broker) == "ready", "the brokers are ready")

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Starts a round, and enters at the first acknowledgement for its new topic."""
        self.rounds += 1
        self._create(load.new_topic(self.rounds), load.PARTITIONS)
        command = [sys.executable, "-m", "power.load", self.bootstrap, str(self.rounds)]
        with (
            self._ledger.open("ab") as output,
            (self.directory / "load.log").open("ab") as log,
            subprocess.Popen(command, cwd=HERE, stdout=output, stderr=log) as process,
        ):
            try:
                self.wait_progress(load.new_topic(self.rounds))
                yield
            finally:
                process.kill()

    def wait_progress(self, *streams: str) -> None:
        """Waits for new acknowledgements, by default of every kind."""
        streams = streams or (load.WIDE, load.ROLLING, load.COMPACTED, load.TRANSACTIONAL, load.GROUP)
        before = self.acknowledged()

        def has_progressed() -> bool:
            self.check_alive()
            now = self.acknowledged()
            return all(len(now[each]) > len(before[each]) for each in streams)

        wait_until(has_progressed, f"writes to {', '.join(streams)} are acknowledged")

    def cut_power(self, first: Disk | None = None, most_flushes: int = 10, spared: int | None = None) -> None:
        """Cuts the machines at once, in place of one of the next flushes of a disk. A spared one is only killed."""
        disks = [disk for broker, own in self.disks.items() if broker != spared for disk in own]
        (first or self.rng.choice(disks)).hang(self.rng.randint(1, most_flushes))
        for disk in disks:
            disk.hang()
        self.check_alive()
        for process in self.processes.values():
            process.kill()
        seeds = [self.rng.getrandbits(32) for _ in disks]
        kept = self.rng.choices((0, 0, 30, 70, 95), k=len(seeds))
        # In parallel, because a broker closes its files only once all its disks respond.
        with ThreadPoolExecutor(len(seeds)) as pool:
            list(pool.map(Disk.power_cycle, disks, seeds, kept))
        self.kill(*self.processes)

    def restart_and_check(self) -> None:
        self.start(*self.disks)
        self.wait_ready()
        self.check()

    def check(self) -> None:
        ledger.check(self.bootstrap, self.acknowledged())

        def is_undamaged(broker: int) -> bool:
            metrics = self.scrape(broker)
            return all(metrics.get(name) == 0 for name in DAMAGE)

        self.wait_all(is_undamaged, f"{', '.join(DAMAGE)} are 0")

    def verify_files(self) -> None:
        """A consumer reads only one replica, so this stops the brokers and reads the files of all."""
        for process in self.processes.values():
            process.terminate()
        for broker in self.live:
            self.wait_exit(broker)
            command = [str(self.sq), "segment", "verify", str(self.data_dir(broker))]
            done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
            if done.returncode:
                raise CheckFailed(f"broker {broker} has damaged files: {done.stdout[-1000:]}{done.stderr[-1000:]}")

    def total(self, count: str) -> int:
        return sum(disk.counts()[count] for disk in self.all_disks)

    def acknowledged(self) -> dict[str, ledger.Log]:
        streams = ledger.acknowledged(self._ledger)
        for stream, numbers in self.forgiven.items():
            streams[stream] = {number: at for number, at in streams[stream].items() if number not in numbers}
        return streams
