#!/usr/bin/env python3
"""Upgrades a cluster of each release one broker at a time, and takes an upgrade back, under checked load. See README.md."""

import argparse
import json
import re
import secrets
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from confluent_kafka import TopicPartition

from suite import releases, tiered, wire
from suite.checks import TIMEOUT, CheckFailed, expect, wait_until
from suite.cluster import Cluster
from suite.jobs import argument_parser, run_jobs
from suite.tiered import Brokers, Ledger, Load, Reader
from suite.traffic import PARTITIONS, TOPIC, Traffic
from tiering import TOPICS, check_all_readers, check_compacted, snapshot, wait_only_in_bucket

# Up to this level, an upgrade needs no finalizing.
AUTOMATIC_LEVEL = 13
# From this level on, a cluster has all of `Features`.
SHARE_GROUP_LEVEL = 8
SET_QUOTA = ("quota", "set", "--user=billing", "producer_byte_rate=1MiB")
CREATE_SHARE_GROUP = ("group", "reset", "queue", "--share", f"--topic={TOPIC}", "--to-earliest")
# Version 0.1.0 cannot apply this setting.
NEW_SETTING = ("compression.zstd.level", "5")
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


class Connection(wire.Connection):
    def create_with_new_setting(self) -> str:
        """Returns the error of CreateTopics 2, or "". A client would choose the broker itself."""
        name, key, value = (struct.pack(">h", len(text)) + text.encode() for text in ("new", *NEW_SETTING))
        body = struct.pack(">i", 1) + name + struct.pack(">ihii", 1, -1, 0, 1) + key + value
        result = self._call(19, 2, body + struct.pack(">i?", 30_000, False))[8 + len(name) :]
        (error,) = struct.unpack_from(">h", result)
        return f"{result[4:].decode()} (error {error})" if error else ""


def feature_level(cluster: Cluster, broker: int) -> int:
    return int(json.loads(cluster.run("cluster", "status", "--json", broker=broker))["feature_level"])


def check_refuses_new_setting(cluster: Cluster, upgraded: int, old: set[int]) -> None:
    def names_old_brokers() -> bool:
        with Connection(cluster.ports[upgraded]) as connection:
            error = connection.create_with_new_setting()
        names = re.search(r"brokers? (\d+(?:, \d+)*)", error)
        if not names:
            raise CheckFailed(f"with old brokers {old}, {NEW_SETTING[0]} got: {error or 'no error'}")
        # A broker that has just restarted may not have reported its level yet.
        return set(map(int, names[1].split(", "))) == old

    wait_until(names_old_brokers, f"the error names brokers {old}")


def check_refuses_new_features(cluster: Cluster, upgraded: int, *commands: tuple[str, ...]) -> None:
    for words in commands:
        command = [str(cluster.sq), *words, f"--bootstrap={cluster.address(upgraded)}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        if result.returncode != 1 or "level" not in result.stderr:
            raise CheckFailed(f"beside an old broker, {words} got: {result.stderr or 'no error'}")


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
    with Connection(cluster.port) as connection:
        if error := connection.create_with_new_setting():
            raise CheckFailed(f"after the upgrade, {NEW_SETTING[0]} got: {error}")


def check_old_join(cluster: Cluster, released: Path) -> None:
    join = f"--join={cluster.address(cluster.live[0])}"
    with cluster.spawn("refused", "serve", "--listen=127.0.0.1:0", join, sq=released) as joiner:
        try:
            code, log = joiner.wait(TIMEOUT), cluster.log("refused")
        finally:
            joiner.kill()
    if code != 1 or "feature level" not in log:
        raise CheckFailed(f"an old broker's join ended with code {code}: {log[-1500:]}")
    members = [each["id"] for each in json.loads(cluster.run("cluster", "status", "--json"))["brokers"]]
    if members != sorted(cluster.live):
        raise CheckFailed(f"after a refused join, the members are {members}")


def check_old_copy(cluster: Cluster, released: Path, broker: int) -> None:
    """Version 0.1.0 cannot tell that its directory is an old copy, so its peers must."""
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


def upgrade_untiered(commit: str, controller_first: bool, options: argparse.Namespace, directory: Path) -> None:
    released, level = releases.binary(options.releases, commit), releases.LEVELS[commit]
    with closing(Cluster(released, directory)) as cluster:
        cluster.form(options.nodes)
        with closing(Traffic(cluster, subscribe=True)) as traffic:
            for broker, old in replace_brokers(cluster, traffic, options.sq, controller_first):
                if old:
                    check_refuses_new_setting(cluster, broker, old)
                    expect(feature_level(cluster, broker), level, f"the feature level with old brokers {old}")
            finalize(cluster, level)
            check_old_join(cluster, released)
            traffic.wait_progress(RECORDS_PER_STEP)
            traffic.finish()
        check_old_copy(cluster, released, broker)


def upgrade_settings(options: argparse.Namespace, directory: Path) -> None:
    """What an old broker would ignore is refused, and it can read a policy that a topic takes from a file."""
    commands = [("config", "set", each) for each in ("min.insync.replicas=2", "log.cleanup.policy=delete")]
    deny = ("acl", "add", "--deny-principal=billing", "--operation=all", "--cluster", "--host=192.0.2.0/24")
    secret = directory / "secret"
    config = f'security = {{ authorization = true, super_users = "User:ANONYMOUS" }}\ncluster.secret_file = "{secret}"'
    released = releases.binary(options.releases, "60cb836")
    with closing(Cluster(released, directory, config)) as cluster:

        def upgrade(broker: int) -> None:
            cluster.stop(broker)
            cluster.sq = options.sq.resolve()
            cluster.start(broker, flags=("--set=topic.cleanup.policy=compact",))
            cluster.wait_healthy()

        secret.touch(0o600)
        secret.write_text(secrets.token_hex())
        cluster.form(4)
        for broker in (1, 2, 3):
            upgrade(broker)
        # The commands must not reach the old broker.
        cluster.stop(4)
        cluster.wait_healthy()
        check_refuses_new_features(cluster, 2, deny, *commands)
        cluster.run("config", "unset", "follower.replication.throttled.rate")
        cluster.run("topic", "create", "table")
        cluster.sq = released
        cluster.start(4)
        cluster.wait_healthy()
        expect("compact" in cluster.run("topic", "describe", "table", broker=4), True, "whether it is compacted")
        upgrade(4)
        wait_level(cluster, AUTOMATIC_LEVEL)
        for words in (deny, *commands):
            cluster.run(*words)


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


def upgrade_tiered(commit: str, controller_first: bool, options: argparse.Namespace, directory: Path) -> None:
    released, level = releases.binary(options.releases, commit), releases.LEVELS[commit]
    ledger, bucket = Ledger(), directory / "bucket"
    config = f'{TIERING}remote.url = "{bucket}"\n'
    has_features = level >= SHARE_GROUP_LEVEL
    config += "mirror.quiet_ms = 0\n" if has_features else ""
    with (
        closing(Brokers(released, directory / "upgraded", config)) as cluster,
        closing(Brokers(released, directory / "source", standalone=True)) as source,
    ):
        features = Features(cluster, source)
        cluster.form(options.nodes)
        for topic, settings in TOPICS.items():
            cluster.create(topic, len(tiered.PARTITIONS), *settings)
        with closing(Traffic(cluster, subscribe=True)) as traffic, closing(Load(cluster, ledger)) as load:
            if has_features:
                traffic.wait_progress()
                features.create()
            for broker, old in replace_brokers(cluster, traffic, options.sq, controller_first):
                if len(old) == options.nodes // 2:
                    check_tiering(cluster, ledger, load)
                if old:
                    if has_features:
                        # Old and new brokers take turns.
                        first, second = (broker, min(old)) if len(old) % 2 else (min(old), broker)
                        features.use(first, second)
                    else:
                        check_refuses_new_features(cluster, broker, SET_QUOTA, CREATE_SHARE_GROUP)
                    back_up(cluster, ledger, options.sq, min(old))
                    back_up(cluster, ledger, released, broker)
                    expect(feature_level(cluster, broker), level, f"the feature level with old brokers {old}")
            finalize(cluster, level)
            check_old_join(cluster, released)
            if has_features:
                features.use(*cluster.live[:2])
            else:
                features.create()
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
            check_old_join(cluster, released)
        check_refuses_directory(cluster, released)


def main() -> int:
    # One tiering cluster of debug builds keeps two cores busy.
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--releases", type=Path, required=True, help=releases.HELP)
    parser.set_defaults(nodes=4)
    options = parser.parse_args()
    if options.nodes < 3:
        parser.error("needs at least 3 nodes")
    upgrades = dict.fromkeys(releases.LEVELS, upgrade_tiered) | {releases.OLDEST: upgrade_untiered}
    orders = {"controller first": True, "controller last": False}
    jobs = {
        f"{commit} {order}": partial(upgrade, commit, first, options)
        for order, first in orders.items()
        for commit, upgrade in upgrades.items()
    }
    jobs["settings"] = partial(upgrade_settings, options)
    jobs["back cluster"] = partial(go_back, False, options)
    jobs["back standalone"] = partial(go_back, True, options)
    return run_jobs(jobs, options)


if __name__ == "__main__":
    sys.exit(main())
