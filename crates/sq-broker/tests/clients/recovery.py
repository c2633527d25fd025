#!/usr/bin/env python3
"""Follows the manual's recipes and sq's messages through backups, restores and losses. See README.md."""

import argparse
import json
import os
import re
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from suite.checks import TIMEOUT, CheckFailed, expect, wait_until
from suite.clients import ROOT
from suite.jobs import argument_parser, run_jobs
from suite.tiered import LATEST, Brokers, Ledger, Logs, check_records, ends, producer

CONFIG = """
reserve_bytes = 0
auto_create_topics = false
journal.max_bytes = "16MiB"
group = { log_partitions = 2, initial_rebalance_delay_ms = 0 }
"""
# The journal is used only while more than four partitions are busy.
PARTITIONS = 8


def find(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    if found is None:
        raise CheckFailed(f"{pattern!r} is not in: {text[-2000:]}")
    return found[found.lastindex or 0]


def recipe(page: str, heading: str, index: int = 0) -> str:
    section = find(rf"(?s)\n#+ {heading}\n(.*?)(?:\n#+ |$)", (ROOT / "sq/docs" / page).read_text())
    return str(re.findall(r"(?s)```sh\n(.*?)```", section)[index])


class Site(Brokers):
    """Brokers with the topic `orders`, and their operator's shell."""

    def __init__(self, sq: Path, directory: Path, nodes: int, has_journal_dir: bool) -> None:
        super().__init__(sq, directory, CONFIG, standalone=nodes == 1, steady=True)
        self.ids, self.has_journal_dir, self.ledger = range(1, nodes + 1), has_journal_dir, Ledger()
        (directory / "sq").symlink_to(self.sq)
        (directory / "backup").mkdir()

    def journal(self, broker: int) -> Path:
        return self.directory / f"journal-{broker}" if self.has_journal_dir else self.data_dir(broker) / "@journal"

    def _serve_flags(self, broker: int) -> list[str]:
        flags = [f"--set=journal.dir={self.journal(broker)}"] if self.has_journal_dir else []
        return super()._serve_flags(broker) + flags

    def shell(self, script: str, broker: int = 1, fails: bool = False) -> str:
        """Runs a script with the manual's paths on the files of `broker`. Returns all its output."""
        paths = {"/var/lib/sq": self.data_dir(broker), "/backup": self.directory / "backup"}
        script = re.sub(r"(?<=[ =])(/var/lib/sq|/backup)(?=[/\s;]|$)", lambda path: str(paths[path[0]]), script)
        variables = {"PATH": f"{self.directory}:{os.environ['PATH']}", "SQ_BOOTSTRAP": self.address(broker)}
        result = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.directory,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=2 * TIMEOUT,
            check=False,
        )
        expect(result.returncode, int(fails), f"the exit code of {script}\n{result.stdout[-2000:]}")
        return result.stdout

    def refusal(self, broker: int = 1) -> str:
        """Returns the error with which a start fails."""
        logged = len(self.log(broker))
        self.launch(broker)
        expect(self.processes[broker].wait(TIMEOUT), 1, "the exit code of the start")
        del self.processes[broker]
        return find(r"(?m)^sq: .*", self.log(broker)[logged:])

    def stop_all(self) -> None:
        for broker in self.live:
            self.stop(broker)

    def fill(self, topic: str = "orders", ledger: Ledger | None = None) -> None:
        (ledger or self.ledger).write(producer(self), [((topic, index), "key", 100) for index in range(PARTITIONS)])

    def crash_with_journal(self, topic: str) -> None:
        def is_in_use() -> bool:
            self.fill(topic)
            return (self.data_dir(1) / "@journal-in-use").exists()

        wait_until(is_in_use, "the journal is in use")
        self.fill(topic)
        if "SQ_REMOTE_URL" in self.variables:
            self.run("backup")
        self.kill(1)

    def wait_offline(self, expected: list[tuple[str, int]], state: str = "lost") -> None:
        def is_listed() -> bool:
            listed = json.loads(self.run("topic", "recover", "--json", broker=1))
            return [(p["topic"], p["partition"], p["state"]) for p in listed] == [(*p, state) for p in expected]

        wait_until(is_listed, f"the offline partitions are {expected}")

    def check(self) -> None:
        """`orders` takes writes, and a consumer gets every record of the ledger."""
        self.fill()
        check_records(self, self.ledger.logs("orders"))

    def shorten_logs(self) -> Logs:
        """Crashes a standalone broker, and takes the last record from each log of `orders`. Returns those records.

        Which records only a real journal has depends on timing, so this puts older files in place.
        """
        self.stop(1)
        self.shell("cp -a /var/lib/sq/orders older")
        self.start(1)
        self.fill(ledger=(lost := Ledger()))
        self.stop(1)
        self.start(1)
        self.crash_with_journal("busy")
        self.shell("rm -r /var/lib/sq/orders; mv older /var/lib/sq/orders")
        return lost.logs("orders")


def copy(site: Site) -> None:
    back_up, restore = (recipe("backup.md", "Without a bucket", index) for index in range(2))
    for _ in range(2):
        site.fill()
        site.stop_all()
        backups = {broker: site.shell(back_up, broker).splitlines()[-1] for broker in site.ids}
        site.start(*site.ids)
    site.fill(ledger=Ledger())
    site.stop_all()
    for broker in [*site.ids] * 2:
        site.shell(f"backup={backups[broker]}\n{restore}", broker)
        site.shell(f"rm -rf {site.journal(broker)}")
        find("needs no records", site.refusal(broker))
        site.shell(recipe("recovery.md", "A missing or foreign journal"), broker)
    site.start(*site.ids)
    site.check()


def nested_copy(site: Site) -> None:
    site.stop(1)
    site.shell("cp -aL /var/lib/sq /backup/sq; sq segment verify /backup/sq")
    for name in ("@raft", "@stamp"):
        script = f"cp -a /backup/sq part{name}; rm -r part{name}/{name}; sq segment verify part{name}"
        find(f"/{name}\tis missing", site.shell(script, fails=True))
    site.start(1)
    site.fill()
    site.stop(1)
    report = site.shell("cp -aL /var/lib/sq /backup/sq; sq segment verify /backup/sq", fails=True)
    find(r"DAMAGED\t\S+/backup/sq/data\tis a data directory inside another", report)
    site.shell(f"backup=backup/sq\n{recipe('backup.md', 'Without a bucket', 1)}", fails=True)

    site.shell("rm -r /var/lib/sq; cp -a /backup/sq /var/lib/sq")
    inner = find(r"(\S+) is a data directory inside another", site.refusal())
    site.shell(f"mv {inner} inner; backup=inner\n{recipe('backup.md', 'Without a bucket', 1)}")
    site.start(1)
    site.check()
    site.stop(1)
    report = site.shell("cp -aL /var/lib/sq /backup/sq; sq segment verify /backup/sq/data", fails=True)
    find("one was written over the other", report)


def lost_journal(site: Site) -> None:
    accept = recipe("recovery.md", "A damaged journal")
    for topic in ("busy", "unmounted"):
        site.create(topic, PARTITIONS)
        site.fill(topic)
    for _ in range(2):
        lost = site.shorten_logs()
        shutil.rmtree(site.journal(1))
        site.shell("mv /var/lib/sq/unmounted/0 disk; mkdir /var/lib/sq/unmounted/0")
        marker = Path(find(r"create (\S+accept-data-loss) .* may then lose", site.refusal()))
        site.shell(accept)
        site.start(1)
        site.wait_offline([("unmounted", 0)])
        expect(site.offsets(lost, LATEST), ends(lost), "the end offsets")
        site.check()
        site.shell("mv -T disk /var/lib/sq/unmounted/0; sq topic recover --all")
        check_records(site, site.ledger.logs("unmounted"))
        site.shell(accept)
        wait_until(partial(lambda path: not path.exists(), marker), "the running broker deletes the marker")

    site.shorten_logs()
    site.journal(1).rename(site.directory / "unmounted")
    site.refusal()
    (site.directory / "unmounted").rename(site.journal(1))
    site.start(1)
    site.wait_offline(sorted(lost))


def covered_journal(site: Site) -> None:
    """The bucket or the other replicas have what the journal had."""
    if site.standalone:
        site.stop(1)
        site.variables["SQ_REMOTE_URL"] = str(site.directory / "bucket")
        site.start(1)
    for _ in range(2):
        site.crash_with_journal("orders")
        if not site.standalone:
            site.fill()
        shutil.rmtree(site.journal(1))
        refusal = site.refusal()
        expect("may start in any order" in refusal, not site.standalone, refusal)
        Path(find(r"create (\S+accept-data-loss)", refusal)).touch()
        site.start(1)
        site.check()
    if site.standalone:
        site.run("backup", "--verify")


def lost_files(site: Site) -> None:
    site.create("busy", PARTITIONS)
    site.create("gone", PARTITIONS)
    site.fill("gone")
    lost = site.shorten_logs()
    site.shell("mv /var/lib/sq/gone away")
    site.start(1)
    offline = sorted(lost | site.ledger.logs("gone"))
    site.wait_offline(offline)
    shown = site.shell(find(r"`(sq topic recover --all.*?)`", site.shell("sq topic recover")))
    find(r"would recover orders/7: .* ends at offset 1, but had reached 2", shown)
    site.wait_offline(offline)

    site.shell("mv -T away /var/lib/sq/gone; sq topic recover gone --partition 0 --yes", fails=True)
    for _ in range(2):
        site.shell(recipe("recovery.md", "Lost files"))
    check_records(site, site.ledger.logs("gone"))
    site.kill(1)
    site.start(1)
    expect(site.offsets(lost, LATEST), ends(lost), "the end offsets")
    site.check()
    site.stop(1)
    site.shell("sq segment verify /var/lib/sq")


@contextmanager
def without_recovery_responses(site: Site) -> Iterator[str]:
    """The address of a relay that closes a connection once the broker has answered a recovery."""

    def frame(source: socket.socket) -> bytes:
        size = source.recv(4, socket.MSG_WAITALL)
        return size and size + source.recv(int.from_bytes(size, "big"), socket.MSG_WAITALL)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", site.listener_port(1))) as broker:
                while request := frame(self.request):
                    broker.sendall(request)
                    response = frame(broker)
                    if b'"Recover"' in request:
                        return
                    self.request.sendall(response)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def lost_responses(site: Site) -> None:
    site.create("busy", PARTITIONS)
    lost = site.shorten_logs()
    site.start(1)
    site.wait_offline(sorted(lost))
    with without_recovery_responses(site) as address:
        commands = (f"sq topic recover {chosen} --yes -b {address}" for chosen in ("orders --partition 0", "--all"))
        shown = "".join(site.shell(command, fails=True) for command in commands)
    expect(shown.count("may have been recovered"), len(lost), "the unknown outcomes")
    find(f"every partition is online, but the losses of {len(lost) - 1} ", shown)
    expect("no partition has records" in shown, False, "whether it reports that nothing is lost")
    expect(site.log(1).count("data loss accepted"), len(lost), "the losses in the broker's log")


def connection_limit(site: Site) -> None:
    site.create("busy", PARTITIONS)
    lost = site.shorten_logs()
    site.start(1, flags=("--set=limits.max_connections_per_ip=3",))
    site.wait_offline(sorted(lost))
    for flag, verb in (("", "would recover"), ("--yes", "recovered")):
        shown = re.findall(rf"(?m)^{verb} (\w+)/(\d+)", site.shell(f"sq topic recover --all {flag}"))
        expect([(topic, int(index)) for topic, index in shown], sorted(lost), "the partitions")


def lost_segments(site: Site) -> None:
    consume = f"sq consume orders --group readers --from earliest --count {PARTITIONS}"
    site.shell(consume)
    site.stop(1)
    site.shell("rm /var/lib/sq/orders/3/*.wal /var/lib/sq/__sq_groups/*/*.wal")
    site.start(1)
    setting = find(r"restart with (\S+) = true", site.shell(recipe("recovery.md", "Lost files")))
    site.stop(1)
    site.start(1, flags=(f"--set={setting}=true",))
    site.fill()
    for _ in range(2):
        site.shell(recipe("recovery.md", "Giving up damaged offsets"))
    site.shell(consume)
    logs = site.ledger.logs("orders")
    check_records(site, logs | {("orders", 3): logs["orders", 3][1:]})


def purge(site: Site) -> None:
    site.fill()
    site.run("topic", "trim", "orders", "--partition=0", "--before-offset=1", "--yes")
    site.kill(3)
    shown = site.shell("sq topic purge orders --yes", fails=True)
    site.start(3)
    site.wait_healthy()
    for _ in range(2):
        # Without the address, the command would delete from whichever broker is the default.
        site.shell(find(rf"`(sq topic purge [^`]* --bootstrap [^`]*{site.address(1)}[^`]*)`", shown))


def lost_broker(site: Site) -> None:
    site.run("topic", "create", "single", f"--partitions={PARTITIONS}", "--replication-factor=1")
    site.fill("single")
    chains = site.partitions("single")
    lost = [("single", p["partition"]) for p in chains if p["segments"][-1]["replicas"] == [3]]
    expect(bool(lost), True, "whether broker 3 has a partition")
    site.kill(3)
    site.add()
    site.fill()
    site.wait_offline(lost, "waiting")
    for flag, problem in (("", "could not be checked"), ("--yes", "are still offline")):
        shown = site.shell(f"sq topic recover --all {flag}", fails=True)
        find(rf"(?s)may still return on broker 3.*{problem}: {len(lost)};", shown)
        expect("no partition has records" in shown, False, "whether it reports that nothing is lost")
    shown = site.shell(recipe("recovery.md", "Recovering a partition"))
    expect(len(re.findall(r"(?m)^recovered single/", shown)), len(lost), "the recovered partitions")
    site.shell(recipe("recovery.md", "Recovering a partition"))
    site.fill("single")
    logs = site.ledger.logs("single")
    check_records(site, {each: log[1:] if each in lost else log for each, log in logs.items()})


def damage_beside_bucket(site: Site) -> None:
    site.stop_all()
    site.variables["SQ_REMOTE_URL"] = str(site.directory / "bucket")
    site.start(*site.ids)
    site.wait_healthy()
    lines = "seq -f %01000g 3000"
    site.shell(f"sq topic create old --config segment.bytes=1MiB; {lines} | sq produce old; sq backup")
    site.stop_all()
    record = b"%01000d" % 42
    for broker in site.ids:
        (file,) = (file for file in site.data_dir(broker).rglob("*.wal") if record in file.read_bytes())
        file.write_bytes(file.read_bytes().replace(record, b"x" * len(record)))
    site.start(*site.ids)
    site.wait_healthy()
    read = f"sq consume old | cmp - <({lines})"
    site.shell(read)
    wait_until(lambda: "Damaged records" in site.shell("sq cluster safe-to-stop || true"), "the check names the remedy")

    site.shell("sq topic alter old --config local.retention.ms=1")
    wait_until(lambda: "tiered" in site.shell("sq topic segments old"), "the segment is tiered")
    site.shell(f"sq topic alter old --config local.retention.ms=-2; sq cluster safe-to-stop --wait 1m; {read}")


def outdated_metadata(site: Site) -> None:
    site.stop(1)
    site.shell("cp -a /var/lib/sq/@raft older")
    for number in (1, 2):
        site.start(1)
        site.create("later", PARTITIONS)
        site.fill("later")
        site.stop(1)
        site.shell("rm -r /var/lib/sq/@raft; cp -a older /var/lib/sq/@raft")
        refusal = site.refusal()
        site.shell(recipe(find(r"in sq/docs/(\S+\.md)", refusal), find(r'read "(.*?)"', refusal)))
        site.start(1)
        site.check()
        site.stop(1)
        Path(find(r"then delete (\S+) and restart", site.log(1))).unlink()
        site.shell(f"sq segment dump /var/lib/sq/@orphans/{number}/later/0/*.wal")


def snapshots(site: Site) -> None:
    for broker in site.ids:
        site.wait_healthy()
        site.fill()
        site.wait_replicated("orders")
        site.run("topic", "create", f"before-{broker}", "--partitions=1", broker=broker)
        site.kill(broker)
        site.shell(f"cp -a /var/lib/sq snapshot-{broker}", broker)
        # A start makes the snapshot old at once.
        site.start(broker)
    site.kill(*site.ids)
    for broker in site.ids:
        site.shell(f"rm -r /var/lib/sq; cp -a snapshot-{broker} /var/lib/sq", broker)
    site.launch(3)
    advised = find(r"`(sq cluster recover-quorum .*?)`", site.refusal(1)).replace("DIR", "/var/lib/sq")
    site.kill(3)

    show, recover = recipe("backup.md", "Snapshots of a cluster").splitlines()
    expect(show.partition("#")[0].strip(), advised, "the manual's command")
    reports = {broker: json.loads(site.shell(f"{advised} --json", broker)) for broker in site.ids}
    expect(max(reports, key=lambda b: (reports[b]["term"], reports[b]["index"])), 3, "the newest snapshot")
    for _ in range(2):
        site.shell(recover, 3)
    site.start(3)
    site.start(1, 2)
    site.wait_healthy()
    site.check()
    site.run("topic", "describe", "before-3", broker=1)


def run(test: Callable[[Site], None], shape: tuple[int, bool], options: argparse.Namespace, directory: Path) -> None:
    with closing(Site(options.sq, directory, *shape)) as site:
        site.form(len(site.ids))
        site.create("orders", PARTITIONS)
        site.fill()
        test(site)


def main() -> int:
    options = argument_parser(__doc__, jobs=1).parse_args()
    # The number of brokers, and whether each has a journal.dir.
    tests: dict[str, tuple[Callable[[Site], None], tuple[int, bool]]] = {
        "copy standalone": (copy, (1, True)),
        "copy cluster": (copy, (3, True)),
        "nested copy": (nested_copy, (1, False)),
        "lost journal": (lost_journal, (1, False)),
        "lost journal disk": (lost_journal, (1, True)),
        "lost journal with a bucket": (covered_journal, (1, True)),
        "lost journal of a member": (covered_journal, (3, True)),
        "lost files": (lost_files, (1, False)),
        "lost responses": (lost_responses, (1, False)),
        "connection limit": (connection_limit, (1, False)),
        "lost segments": (lost_segments, (1, False)),
        "purge": (purge, (3, False)),
        "lost broker": (lost_broker, (3, False)),
        "damage beside a bucket": (damage_beside_bucket, (3, False)),
        "outdated metadata": (outdated_metadata, (1, False)),
        "snapshots": (snapshots, (3, False)),
    }
    return run_jobs({name: partial(run, test, shape, options) for name, (test, shape) in tests.items()}, options)


if __name__ == "__main__":
    sys.exit(main())
