#!/usr/bin/env python3
"""Upgrades a cluster of each release, and takes an upgrade back, under checked load. See README.md."""

import argparse
import json
import shutil
import subprocess
import sys
import zlib
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from confluent_kafka import TopicPartition

from suite import releases, tiered
from suite.checks import TIMEOUT, CheckFailed, expect, wait_until
from suite.cluster import Cluster
from suite.jobs import argument_parser, run_jobs
from suite.tiered import Brokers, Ledger, Load, Reader
from suite.traffic import PARTITIONS, TOPIC, Traffic
from tiering import TOPICS, check_all_readers, check_compacted, snapshot, wait_only_in_bucket

# Up to this level, an upgrade needs no finalizing.
AUTOMATIC_LEVEL = 13
CREATE_SHARE_GROUP = ("group", "reset", "queue", "--share", f"--topic={TOPIC}", "--to-earliest")
# More than a segment, so that every mix of versions rolls.
RECORDS_PER_STEP = 300
ROUNDS_PER_STEP = 20
TIERING = """
reserve_bytes = 0
retention_check_interval_ms = 300
compaction.check_interval_ms = 300
group.log_partitions = 2
transaction.log_partitions = 1
remote.upload_interval_ms = 1000
remote.manifest_interval_ms = 500
remote.delete_delay_ms = 2000
"""
# Less work in the background, for a test of many steps. Objects must outlast a restore that runs beside the load.
CALM_TIERING = """
reserve_bytes = 0
retention_check_interval_ms = 2000
compaction.check_interval_ms = 4000
group.log_partitions = 1
transaction.log_partitions = 1
mirror.quiet_ms = 0
remote.upload_interval_ms = 4000
remote.manifest_interval_ms = 2000
"""


def feature_level(cluster: Cluster, broker: int) -> int:
    return int(json.loads(cluster.run("cluster", "status", "--json", broker=broker))["feature_level"])


def share_progress(cluster: Cluster) -> list[tuple[int, int]]:
    partitions = json.loads(cluster.run("group", "describe", "queue", "--json"))["partitions"]
    return [(each["start"], each["accepted"]) for each in partitions]


class Features:
    """A quota, a dynamic setting, a share group, and a mirror of the standalone broker `source`."""

    def __init__(self, cluster: Brokers, source: Brokers) -> None:
        self._cluster, self._source, self._uses = cluster, source, 0
        self.mirrored = Ledger()

    def create(self) -> None:
        self._cluster.run("config", "set", "group.max.size=900")
        self._cluster.run(*CREATE_SHARE_GROUP)
        self._source.add()
        self._source.create("mirrored", len(tiered.PARTITIONS))
        properties = self._source.directory / "client.properties"
        properties.write_text(f"bootstrap.servers={self._source.bootstrap}\n")
        self._cluster.run("mirror", "create", "old", f"--source-config={properties}")
        self.use(self._cluster.live[0], self._cluster.live[-1])

    def use(self, broker: int, other: int) -> None:
        """Makes changes through `broker`, which `other` must show."""
        cluster, self._uses = self._cluster, self._uses + 1
        cluster.run("quota", "set", f"--user=user-{self._uses}", "producer_byte_rate=1MiB", broker=broker)
        cluster.run("consume", TOPIC, "--share-group=queue", "-n5", f"--timeout-ms={TIMEOUT:.0f}s", broker=broker)
        accepted = sum(accepted for _, accepted in share_progress(cluster))
        expect(accepted, 5 * self._uses, "the records that the share group accepted")
        self._write(self._source)
        wait_until(partial(self._shows_quotas, other), f"broker {other} has every quota")
        for each in (broker, other):
            wait_until(partial(self._shows_copy, each), f"broker {each} reports that the mirror has caught up")

    def promote(self) -> None:
        self._cluster.run("mirror", "promote", "old", "--yes", "--verify", f"--max-wait={TIMEOUT:.0f}s")
        self._cluster.run("mirror", "delete", "old")
        self._write(self._cluster)
        tiered.check_records(self._cluster, self.mirrored.logs("mirrored"))

    def _write(self, brokers: Brokers) -> None:
        self.mirrored.write(tiered.producer(brokers), [(each, "key", 100) for each in tiered.partitions("mirrored")])

    def _shows_quotas(self, broker: int) -> bool:
        return self._cluster.run("quota", "list", broker=broker).count("user-") == self._uses

    def _shows_copy(self, broker: int) -> bool:
        topics = json.loads(self._cluster.run("mirror", "status", "old", "--json", broker=broker))["topics"]
        ends = {(t["topic"], each["partition"]): each["end_offset"] for t in topics for each in t["partitions"]}
        return ends == tiered.ends(self.mirrored.logs("mirrored"))


def wait_level(cluster: Cluster, level: int) -> None:
    def has_risen() -> bool:
        return all(feature_level(cluster, broker) == level for broker in cluster.live)

    wait_until(has_risen, f"the feature level is {level}")


def finalize(cluster: Cluster, released_level: int) -> None:
    wait_level(cluster, level := max(released_level, AUTOMATIC_LEVEL))
    finalized = json.loads(cluster.run("upgrade", "finalize", "--yes", "--json"))
    expect(finalized["feature_level"] > level, True, f"whether the level rose in {finalized}")
    wait_level(cluster, finalized["feature_level"])


def check_join_fails(cluster: Cluster, sq: Path, reason: str) -> None:
    join = f"--join={cluster.address(cluster.live[0])}"
    with cluster.spawn("refused", "serve", "--listen=127.0.0.1:0", join, sq=sq) as joiner:
        try:
            code, log = joiner.wait(TIMEOUT), cluster.log("refused")
        finally:
            joiner.kill()
    if code != 1 or reason not in log:
        raise CheckFailed(f"the join of another version ended with code {code}: {log[-1500:]}")
    shutil.rmtree(cluster.data_dir("refused"))
    members = [each["id"] for each in json.loads(cluster.run("cluster", "status", "--json"))["brokers"]]
    if members != sorted(cluster.ports):
        raise CheckFailed(f"after a refused join, the members are {members}")


def check_old_copy(cluster: Cluster, released: Path, broker: int) -> None:
    cluster.stop(broker)
    flags = ("--listen=127.0.0.1:0", f"--peer-listen={cluster.peer_address(broker)}")
    brokers: list[int | str] = ["copy", *cluster.live]
    with cluster.spawn("copy", "serve", *flags, sq=released) as process:
        try:
            wait_until(lambda: any("is an old copy" in cluster.log(each) for each in brokers), "the copy is refused")
            wait_until(lambda: not is_alive(cluster, broker), f"an old copy of broker {broker} counts as down")
        finally:
            process.kill()


def is_alive(cluster: Cluster, broker: int) -> bool:
    brokers = json.loads(cluster.run("cluster", "status", "--json"))["brokers"]
    return any(each["alive"] for each in brokers if each["id"] == broker)


def replace_brokers(
    cluster: Cluster, traffic: Traffic, sq: Path, controller_first: bool
) -> Iterator[tuple[int, set[int]]]:
    """Yields each upgraded broker, with those that are still old. Keeps the last one's old directory as `copy`."""
    old = set(cluster.live)
    traffic.wait_progress(RECORDS_PER_STEP)
    cluster.sq = sq.resolve()
    while old:
        controller = cluster.wait_healthy()
        broker = min(old, key=lambda each: (each == controller) != controller_first)
        traffic.commit()
        cluster.stop(broker)
        if len(old) == 1:
            shutil.copytree(cluster.data_dir(broker), cluster.data_dir("copy"))
        traffic.wait_progress()
        cluster.start(broker)
        old.remove(broker)
        cluster.wait_healthy()
        traffic.wait_progress(RECORDS_PER_STEP)
        traffic.check_commit()
        yield broker, old


def digest(directory: Path) -> dict[Path, int]:
    return {path: zlib.crc32(path.read_bytes()) if path.is_file() else 0 for path in directory.rglob("*")}


def check_exits_unchanged(cluster: Cluster, broker: int, process: subprocess.Popen[bytes], before: object) -> None:
    try:
        expect(process.wait(TIMEOUT), 1, "the exit code beside an older broker")
    finally:
        process.kill()
    message = cluster.log(broker).splitlines()[-1]
    ways = ("upgrade every broker to 0.1.4 first", "stop all brokers once")
    expect(all(way in message for way in ways), True, f"whether {message!r} names both ways")
    expect(digest(cluster.data_dir(broker)), before, "the data directory")


def stop_once(commit: str, options: argparse.Namespace, directory: Path) -> None:
    """An older cluster refuses a rollout, and upgrades when its brokers stop together."""
    released, new = releases.binary(options.releases, commit), options.sq.resolve()

    def launch_new(broker: int) -> tuple[subprocess.Popen[bytes], object]:
        before, cluster.sq = digest(cluster.data_dir(broker)), new
        cluster.launch(broker)
        cluster.sq = released
        return cluster.processes.pop(broker), before

    with closing(Cluster(released, directory)) as cluster:
        cluster.form(3)
        with closing(Traffic(cluster, subscribe=True)) as traffic:
            traffic.wait_progress(RECORDS_PER_STEP)
            cluster.kill(2)
            check_exits_unchanged(cluster, 2, *launch_new(2))
            check_join_fails(cluster, new, "stop all brokers once")
            cluster.start(2)
            cluster.wait_healthy()
            traffic.wait_progress()
            traffic.commit()
            cluster.kill(*cluster.live)
            if releases.LEVELS[commit] < AUTOMATIC_LEVEL:
                process, before = launch_new(1)
                wait_until(lambda: "voters to run this version" in cluster.log(1), "it waits for a quorum")
                cluster.launch(3)
                check_exits_unchanged(cluster, 1, process, before)
                cluster.kill(3)
            cluster.sq = new
            cluster.start(1, 2)
            wait_level(cluster, AUTOMATIC_LEVEL)
            traffic.wait_progress(RECORDS_PER_STEP)
            traffic.check_commit()
            check_stays_out(cluster, released, 3)
            cluster.start(3)
            cluster.wait_healthy()
            check_join_fails(cluster, released, "feature level")
            finalize(cluster, AUTOMATIC_LEVEL)
            traffic.wait_progress(RECORDS_PER_STEP)
            traffic.finish()


def check_stays_out(cluster: Cluster, released: Path, broker: int) -> None:
    """An older broker that returns never serves, and the others can restart beside it."""
    flags = (f"--listen={cluster.address(broker)}", f"--peer-listen={cluster.peer_address(broker)}")
    with cluster.spawn(broker, "serve", *flags, sq=released) as process:
        try:
            refusal = f"{cluster.peer_address(broker)} runs a version before 0.1.4"
            wait_until(lambda: any(refusal in cluster.log(each) for each in cluster.live), "it is refused")
            cluster.kill(restarted := cluster.live[0])
            cluster.start(restarted)
            wait_until(lambda: not is_alive(cluster, broker), "the older broker counts as down")
            expect("sq listens" in cluster.output(broker), False, "whether the older broker serves")
        finally:
            process.kill()


def through_latest(commit: str, options: argparse.Namespace, directory: Path) -> None:
    """Two rollouts upgrade an older cluster, even while an absent member holds its feature level back."""
    with closing(Cluster(releases.binary(options.releases, commit), directory)) as cluster:
        cluster.form(5)
        with closing(Traffic(cluster, subscribe=True)) as traffic:
            cluster.stop(5)
            for sq in (releases.binary(options.releases, releases.LATEST), options.sq):
                for _ in replace_brokers(cluster, traffic, sq, controller_first=True):
                    shutil.rmtree(cluster.data_dir("copy"), ignore_errors=True)
            cluster.start(5)
            cluster.wait_healthy()
            finalize(cluster, AUTOMATIC_LEVEL)
            traffic.finish()


def back_up(cluster: Brokers, ledger: Ledger, sq: Path, broker: int) -> None:
    """Runs `sq backup` of the given binary against `broker`. The backup must have all that was written before."""
    ends = tiered.ends(ledger.logs("plain", "transactional", "compacted"))
    command = [str(sq), "backup", "--json", f"--bootstrap={cluster.address(broker)}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    if result.returncode:
        raise CheckFailed(f"{' '.join(command)}: {result.stderr}")
    topics = json.loads(result.stdout)["topics"]
    found = {
        (topic["topic"], each["partition"]): each["end_offset"] for topic in topics for each in topic["partitions"]
    }
    expect({each: end for each, end in ends.items() if found[each] < end}, {}, "ends that the backup lacks")


def check_tiering(cluster: Brokers, ledger: Ledger, load: Load, rounds: int = ROUNDS_PER_STEP) -> None:
    """New records leave the brokers, and all are read from the bucket."""
    load.wait_rounds(rounds)
    committed, uncommitted = snapshot(ledger)
    wait_only_in_bucket(cluster, uncommitted)
    check_all_readers(cluster, committed, uncommitted)


def read_traffic(cluster: Brokers) -> tuple[tiered.Logs, int]:
    """The records of the traffic, and its group's offset."""
    ends = cluster.offsets([(TOPIC, each) for each in PARTITIONS], tiered.LATEST)
    with closing(Reader(cluster, {"group.id": TOPIC})) as reader:
        (committed,) = reader.consumer.committed([TopicPartition(TOPIC, 0)], TIMEOUT)
        reader.assign(dict.fromkeys(ends, 0))
        return reader.read_to(ends), committed.offset


def restore(restored: Cluster, bucket: Path) -> None:
    command = [str(restored.sq), "restore", str(bucket), f"--data-dir={restored.data_dir(1)}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    expect(result.returncode, 0, f"the exit code of sq restore ({result.stderr})")


def upgrade_tiered(controller_first: bool, options: argparse.Namespace, directory: Path) -> None:
    released, level = releases.binary(options.releases, releases.LATEST), releases.LEVELS[releases.LATEST]
    ledger, bucket = Ledger(), directory / "bucket"
    config = f'{TIERING}remote.url = "{bucket}"\nmirror.quiet_ms = 0\n'
    with (
        closing(Brokers(released, directory / "upgraded", config)) as cluster,
        closing(Brokers(released, directory / "source", standalone=True)) as source,
    ):
        features = Features(cluster, source)
        cluster.form(options.nodes)
        for topic, settings in TOPICS.items():
            cluster.create(topic, len(tiered.PARTITIONS), *settings)
        with closing(Traffic(cluster, subscribe=True)) as traffic, closing(Load(cluster, ledger)) as load:
            traffic.wait_progress()
            features.create()
            for broker, old in replace_brokers(cluster, traffic, options.sq, controller_first):
                if len(old) == options.nodes // 2:
                    check_tiering(cluster, ledger, load)
                if old:
                    # Old and new brokers take turns.
                    first, second = (broker, min(old)) if len(old) % 2 else (min(old), broker)
                    features.use(first, second)
                    back_up(cluster, ledger, options.sq, min(old))
                    back_up(cluster, ledger, released, broker)
                    expect(feature_level(cluster, broker), level, f"the feature level with old brokers {old}")
            finalize(cluster, level)
            check_join_fails(cluster, released, "feature level")
            features.use(*cluster.live[:2])
            features.promote()
            progress = share_progress(cluster)
            overrides = [cluster.run(what, "list") for what in ("quota", "config")]
            expect("900" in overrides[1], True, f"whether the setting is in {overrides[1]}")
            check_tiering(cluster, ledger, load)
            back_up(cluster, ledger, released, broker)
            traffic.finish()
        wait_until(lambda: check_compacted(cluster, ledger.logs("compacted")), "every partition is compacted")
        sent = read_traffic(cluster)
        back_up(cluster, ledger, options.sq, broker)
        check_old_copy(cluster, released, broker)
    with closing(Brokers(options.sq, directory / "restored", config)) as restored:
        restore(restored, bucket)
        restored.form(3)
        expect([restored.run(what, "list") for what in ("quota", "config")], overrides, "the quotas and settings")
        expect(share_progress(restored), progress, "the share group")
        check_all_readers(restored, *snapshot(ledger))
        check_compacted(restored, ledger.logs("compacted"))
        tiered.check_records(restored, features.mirrored.logs("mirrored"))
        expect(read_traffic(restored), sent, "the traffic after the restore")


def check_open(cluster: Cluster, old: set[int]) -> None:
    """`sq upgrade` must offer the way back and name the `old` brokers, also through one of those."""
    asked = min(old or cluster.live)
    stages = {each: "not-upgraded" if each in old else "upgraded" for each in cluster.live}

    def is_reported() -> bool:
        report = json.loads(cluster.run("upgrade", "--json", broker=asked))
        return report["can_go_back"] and {each["id"]: each["stage"] for each in report["brokers"]} == stages

    wait_until(is_reported, f"sq upgrade reports {stages}")
    if old:
        command = [str(cluster.sq), "upgrade", "finalize", "--yes", f"--bootstrap={cluster.address(asked)}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        expect(result.returncode, 1, "the exit code of finalizing beside an old broker")
        expect("upgrade broker" in result.stderr, True, f"whether {result.stderr!r} names the remedy")


def check_refuses_directory(cluster: Cluster, released: Path) -> None:
    cluster.kill(1)
    with cluster.spawn(1, "serve", "--listen=127.0.0.1:0", sq=released) as process:
        try:
            expect(process.wait(TIMEOUT), 1, "the exit code of the release after finalizing")
        finally:
            process.kill()
    expect("directory version" in cluster.log(1).splitlines()[-1], True, "whether it names the directory version")


def check_release_restores(released: Path, directory: Path, ledger: Ledger, cluster: Brokers) -> None:
    """The release must restore a backup that the new binary has written."""
    logs = snapshot(ledger)
    back_up(cluster, ledger, cluster.sq, 1)
    config = f'{CALM_TIERING}remote.url = "{directory}/bucket"\n'
    with closing(Brokers(released, directory / "restored", config, standalone=True)) as restored:
        restore(restored, directory / "bucket")
        restored.add()
        check_all_readers(restored, *logs)


def go_back(standalone: bool, options: argparse.Namespace, directory: Path) -> None:
    """Goes from the last release to the new binary, back, and forward again."""
    released = releases.binary(options.releases, releases.LATEST)
    new = options.sq.resolve()
    ledger = Ledger()
    config = f'{CALM_TIERING}remote.url = "{directory}/bucket"\n'

    def switch(sq: Path, *brokers: int, crash: bool = False) -> None:
        traffic.commit()
        if crash:
            cluster.kill(*brokers)
        else:
            for broker in brokers:
                cluster.stop(broker)
        cluster.sq = sq
        cluster.start(*brokers)
        if not standalone:
            cluster.wait_healthy()
        traffic.wait_progress()
        traffic.check_commit()
        load.wait_rounds(1)
        features.use(brokers[0], cluster.live[0])

    with (
        closing(Brokers(released, directory / "upgraded", config, standalone=standalone)) as cluster,
        closing(Brokers(released, directory / "source", standalone=True)) as source,
    ):
        features = Features(cluster, source)
        cluster.form(1 if standalone else 3)
        for topic, settings in TOPICS.items():
            cluster.create(topic, len(tiered.PARTITIONS), *settings)
        with (
            closing(Traffic(cluster, subscribe=True)) as traffic,
            closing(Load(cluster, ledger, round_seconds=1)) as load,
        ):
            traffic.wait_progress(RECORDS_PER_STEP)
            features.create()
            old = set(cluster.live)
            for broker in sorted(old):
                switch(new, broker)
                old.remove(broker)
                check_open(cluster, old)
            if not standalone:
                # Its directory has known only the new binary.
                cluster.add()
            check_tiering(cluster, ledger, load, rounds=2)
            check_release_restores(released, directory, ledger, cluster)
            cluster.create("held", 1)
            ledger.write(tiered.producer(cluster), [(("held", 0), "key", 100)])
            cluster.run("topic", "delete", "held")
            switch(released, 1)
            if standalone:
                switch(new, 1, crash=True)
            switch(released, *cluster.live, crash=True)
            cluster.run("topic", "undo", "held", "--yes")
            check_tiering(cluster, ledger, load, rounds=2)
            switch(new, *cluster.live, crash=True)
            check_open(cluster, set())
            finalize(cluster, releases.LEVELS[releases.LATEST])
            check_tiering(cluster, ledger, load, rounds=2)
            features.promote()
            traffic.finish()
        expect(len(cluster.run("consume", "held", "--print=offset").split()), 1, "the records of the undone topic")
        wait_until(lambda: check_compacted(cluster, ledger.logs("compacted")), "every partition is compacted")
        if not standalone:
            check_join_fails(cluster, released, "feature level")
        check_refuses_directory(cluster, released)


def main() -> int:
    # One tiering cluster of debug builds keeps two cores busy.
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--releases", type=Path, required=True, help=releases.HELP)
    parser.set_defaults(nodes=4)
    options = parser.parse_args()
    if options.nodes < 3:
        parser.error("needs at least 3 nodes")
    orders = {"controller first": True, "controller last": False}
    jobs = {f"{releases.LATEST} {order}": partial(upgrade_tiered, first, options) for order, first in orders.items()}
    for commit in releases.OLDER:
        jobs[f"{commit} stop once"] = partial(stop_once, commit, options)
        jobs[f"{commit} two rollouts"] = partial(through_latest, commit, options)
    jobs["back cluster"] = partial(go_back, False, options)
    jobs["back standalone"] = partial(go_back, True, options)
    return run_jobs(jobs, options)


if __name__ == "__main__":
    sys.exit(main())
