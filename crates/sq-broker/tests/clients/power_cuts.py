#!/usr/bin/env python3
"""Tests power cuts, I/O errors and hangs on real file systems. Needs root. See README.md."""

import argparse
import errno
import mmap
import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from power import ledger, load
from power.disk import Disk
from power.machines import Machines
from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.clients import TOOLS
from suite.jobs import Job, argument_parser, run_jobs

PAGE_BYTES = 4096
CHECKPOINTS = "sq_journal_checkpoints_total"


def write_page(path: Path, letter: bytes, flags: int) -> None:
    # Direct I/O needs an aligned buffer.
    with mmap.mmap(-1, PAGE_BYTES) as page, open(os.open(path, os.O_WRONLY | os.O_CREAT | flags), "wb", 0) as file:
        page.write(letter * PAGE_BYTES)
        file.write(page)


def error_of(operation: Callable[[], object]) -> int | None:
    try:
        operation()
    except OSError as error:
        return error.errno
    return None


def disk_control(options: argparse.Namespace, directory: Path) -> None:
    for file_system in ("ext4", "xfs"):
        with closing(Disk(options.sq_bench, file_system, directory / file_system)) as disk:
            files = {disk.path / "synced": os.O_SYNC, disk.path / "direct": os.O_DIRECT, disk.path / "buffered": 0}
            for path in files:
                write_page(path, b"o", os.O_SYNC)
            for path, flags in files.items():
                write_page(path, b"n", flags)
            disk.hang()
            disk.power_cycle(options.seed, keep_percent=0)
            disk.fail("n" * 64, reads=100, writes=1)
            assert error_of((disk.path / "synced").read_bytes) == errno.EIO
            assert error_of(partial(write_page, disk.path / "failed", b"n", os.O_DIRECT)) == errno.EIO
            disk.heal()
            found = [set(path.read_text()) for path in files]
            assert found == [{"n"}, {"o"}, {"o"}], f"only the synced write must survive on {file_system}: {found}"


def broker_control(machines: Machines) -> None:
    with machines.loaded():
        machines.wait_progress()
        machines.cut_power()
    machines.start(1)
    machines.wait_ready()
    streams = machines.acknowledged()
    ledger.check(machines.bootstrap, {load.GROUP: streams[load.GROUP]})
    # Offsets are always synced, so their check gets a commit that was never made.
    streams[load.GROUP][max(streams[load.GROUP]) + load.ROUND_NUMBERS] = -1
    for stream in (load.WIDE, load.GROUP):
        try:
            ledger.check(machines.bootstrap, {stream: streams[stream]})
        except ledger.Lost as error:
            print(f"    as expected, {error}")
        else:
            raise CheckFailed(f"a broker that does not sync lost nothing of {stream}, so the checks prove nothing")


def wait_checkpoint_start(machines: Machines, broker: int) -> None:
    """Polls quickly, because a checkpoint is short."""
    seen = len(machines.log(broker))
    deadline = time.monotonic() + TIMEOUT
    while "checkpoint started" not in machines.log(broker)[seen:]:
        if time.monotonic() > deadline:
            raise CheckFailed(f"broker {broker} did not log the start of a checkpoint")
        time.sleep(0.002)


def wait_checkpoints(machines: Machines) -> None:
    """Afterwards every broker has freed journal entries, so only segment files have those records."""
    before = {broker: machines.scrape(broker) for broker in machines.live}
    machines.wait_all(lambda each: machines.scrape(each).rise(CHECKPOINTS, before[each]), "checkpoints complete")


def at_first_writes(machines: Machines) -> None:
    with machines.loaded():
        machines.cut_power()


def in_checkpoint(machines: Machines) -> None:
    broker = machines.rng.choice(machines.live)
    with machines.loaded():
        machines.wait_progress()
        wait_checkpoint_start(machines, broker)
        machines.cut_power(machines.disks[broker][0])


def after_checkpoints(machines: Machines) -> None:
    with machines.loaded():
        machines.wait_progress()
        wait_checkpoints(machines)
        machines.cut_power()


def in_recovery(machines: Machines) -> None:
    with machines.loaded():
        machines.wait_progress()
        machines.wait_all(lambda each: machines.scrape(each)["sq_journal_used_bytes"] > 1 << 20, "the journals fill")
        machines.cut_power()
    for broker in machines.disks:
        machines.launch(broker)
    machines.cut_power(most_flushes=40)


def power_cuts(rounds: int, machines: Machines) -> None:
    for cut in (at_first_writes, in_checkpoint, after_checkpoints, in_recovery) * rounds:
        print(f"    a cut {cut.__name__.replace('_', ' ')}", flush=True)
        cut(machines)
        machines.restart_and_check()
    machines.verify_files()
    lost_bytes = machines.total("lost_bytes")
    assert lost_bytes, "no cut met an unflushed write"
    count = sum(map(len, machines.acknowledged().values()))
    print(f"    all {count} acknowledgements held; the disks lost {lost_bytes} unflushed bytes")


def cached_logs(machines: Machines) -> set[str]:
    def marked(directory: Path) -> set[str]:
        # Unlike `Path.rglob`, it ignores a directory that is deleted meanwhile.
        return {os.path.relpath(path, directory) for path, _, names in os.walk(directory) if "@cached" in names}

    return set.intersection(*(marked(machines.data_dir(broker)) for broker in machines.live))


def cached_writes(machines: Machines) -> None:
    """Only a cut of all machines may lose anything: the last plain records of the cached topics."""
    for topic in load.CACHED:
        machines.run("topic", "alter", topic, "--config=write.caching=true")
    for spared in (machines.rng.choice(machines.live), None, None):
        with machines.loaded():
            wait_until(lambda: len(cached_logs(machines)) >= load.PARTITIONS, "all replicas of some logs cache writes")
            machines.wait_progress()
            if machines.live == [spared]:
                machines.kill(*machines.processes)
            else:
                machines.cut_power(spared=spared)
        machines.start(*machines.disks)
        machines.wait_ready()
        if spared is None:
            for topic, lost in ledger.unsynced(machines.bootstrap, machines.acknowledged()).items():
                machines.forgiven[topic] |= lost
        machines.check()
        losses = sum(machines.scrape(each)["sq_possible_losses_total"] for each in machines.live)
        assert (losses > 0) == (spared is None), f"{losses} partitions have skipped offsets"
    machines.verify_files()
    print(f"    {sum(map(len, machines.forgiven.values()))} unsynced records were lost")


def write_errors(machines: Machines) -> None:
    """The kernel marks a page clean after its write failed, so only a cut shows whether it was written again."""
    with machines.loaded():
        for disk in machines.all_disks:
            machines.wait_progress()
            disk.fail(load.MARKER, writes=3)
        wait_until(lambda: machines.total("injected_errors") == 3 * len(machines.all_disks), "the writes have failed")
        machines.wait_progress()
        wait_checkpoints(machines)
        machines.cut_power()
    machines.restart_and_check()


def hang(machines: Machines, name: str, disk: Disk) -> None:
    reason = f"the {name} disk is not responding"
    disk.hang()
    wait_until(lambda: machines.readiness(1) == reason and reason in machines.log(1), reason)
    metrics = machines.scrape(1)
    assert (metrics[f'sq_disk_hung{{disk="{name}"}}'], metrics["sq_disk_hung"], metrics["sq_ready"]) == (1, 1, 0)
    disk.heal()
    machines.wait_ready()
    assert machines.scrape(1)["sq_disk_hung"] == 0


def hung_disks(machines: Machines) -> None:
    with machines.loaded():
        for name, disk in zip(("data", "journal"), machines.disks[1], strict=True):
            machines.wait_progress()
            hang(machines, name, disk)
        machines.wait_progress()
    machines.check()


class Case(NamedTuple):
    test: Callable[[Machines], None]
    brokers: int
    file_system: str
    has_journal_disk: bool = False
    config: str = ""

    def run(self, options: argparse.Namespace, directory: Path) -> None:
        with ExitStack() as cleanup:

            def mount(name: str) -> Disk:
                return cleanup.enter_context(closing(Disk(options.sq_bench, self.file_system, directory / name)))

            names = ("data", "journal") if self.has_journal_disk else ("data",)
            disks = {broker: [mount(f"{name}-{broker}") for name in names] for broker in range(1, self.brokers + 1)}
            machines = cleanup.enter_context(closing(Machines(options.sq, directory, disks, options.seed, self.config)))
            # A broker cannot exit while its disk hangs.
            for disk in machines.all_disks:
                cleanup.callback(disk.heal)
            machines.set_up()
            self.test(machines)


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--sq-bench", type=Path, default=TOOLS.parent / "debug/sq-bench", help="serves the disks")
    parser.add_argument("--seed", type=int, default=1, help="seed of the cuts and of what they lose")
    parser.add_argument("--rounds", type=int, default=1, help="how often to repeat each kind of cut")
    options = parser.parse_args()
    if not options.names and os.geteuid():
        parser.error("modelled disks need root")
    if not options.names and not options.sq_bench.is_file():
        parser.error(f"{options.sq_bench} is missing; run `cargo build -p sq-bench`")
    cuts = partial(power_cuts, options.rounds)
    cases = {
        "control broker": Case(broker_control, 1, "ext4", config="sync_interval_ms = 600000"),
        "standalone ext4": Case(cuts, 1, "ext4"),
        "standalone xfs": Case(cuts, 1, "xfs", has_journal_disk=True),
        "cluster xfs": Case(cuts, 3, "xfs"),
        "cluster ext4": Case(cuts, 3, "ext4", has_journal_disk=True),
        "cached standalone": Case(cached_writes, 1, "xfs"),
        "cached cluster": Case(cached_writes, 3, "ext4"),
        "errors standalone": Case(write_errors, 1, "ext4", has_journal_disk=True),
        "errors cluster": Case(write_errors, 3, "xfs"),
        "hang standalone": Case(hung_disks, 1, "ext4", has_journal_disk=True),
        "hang cluster": Case(hung_disks, 3, "ext4", has_journal_disk=True),
    }
    jobs: dict[str, Job] = {name: partial(case.run, options) for name, case in cases.items()}
    return run_jobs({"control disk": partial(disk_control, options)} | jobs, options)


if __name__ == "__main__":
    sys.exit(main())
