#!/usr/bin/env python3
"""Tiers to a MinIO server under load, interrupts it, and restores from the bucket alone. See README.md."""

import argparse
import json
import secrets
import shutil
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from confluent_kafka import KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from suite.bucket import BucketServer, Credentials
from suite.checks import TIMEOUT, CheckFailed, expect, expect_in, wait_until
from suite.clients import ROOT
from suite.cluster import WITH_SASL
from suite.command import run_sq
from suite.jobs import argument_parser, run_jobs
from suite.s3 import URL, S3Server
from suite.tiered import (
    EARLIEST,
    EARLIEST_LOCAL,
    EARLIEST_PENDING_UPLOAD,
    LATEST,
    LATEST_TIERED,
    PASSWORD,
    Brokers,
    Ledger,
    Load,
    Logs,
    Partition,
    Reader,
    check_records,
    ends,
    partitions,
    producer,
)

CONFIG = """
reserve_bytes = 0
retention_check_interval_ms = 300
compaction.check_interval_ms = 300
group = { log_partitions = 2, initial_rebalance_delay_ms = 0 }
transaction.log_partitions = 1
security = { authorization = true, super_users = ["User:ANONYMOUS", "User:admin"] }
remote.manifest_interval_ms = 500
"""
SMALL, BRIEF = "segment.bytes=65536", "local.retention.ms=500"
TOPICS = {
    "plain": (SMALL, BRIEF, "retention.ms=-1"),
    "transactional": (SMALL, "local.retention.bytes=1"),
    "compacted": ("segment.bytes=16384", "cleanup.policy=compact", "min.cleanable.dirty.ratio=0.1"),
    "untiered": ("segment.bytes=8192", "remote.storage.enable=false", "retention.bytes=1"),
}
GROUP = {"group.id": "readers"}
# Several checks of retention and several upload intervals.
OUTAGE_LAG_SECONDS = 3


class Scenario(ExitStack):
    """A bucket's server and its brokers. Every `sq` process runs through `BucketServer.wrap`."""

    def __init__(self, sq: Path, server: BucketServer, directory: Path) -> None:
        super().__init__()
        self.directory, self._sq = directory, sq
        self.server = self.enter_context(closing(server))
        self.ledger = Ledger()
        self._secrets: set[str] = set()
        # For the brokers that are created next.
        self.delete_delay = "2s"
        self.variables: list[str] = []

    def brokers(self, name: str, credentials: Credentials, url: str = "", standalone: bool = False) -> Brokers:
        url = url or self.server.url
        self._secrets |= {credentials.secret, credentials.token} - {""}
        config = f'{CONFIG}remote.url = "{url}"\nremote.delete_delay_ms = "{self.delete_delay}"\n'
        if not standalone:
            (self.directory / "secret").write_text("the secret of the cluster")
            config += f'remote.upload_interval_ms = 1000\ncluster.secret_file = "{self.directory}/secret"\n'
        sq = self.server.wrap(self._sq, credentials, *self.variables)
        directory, flags = self.directory / name, ("--http=127.0.0.1:0",)
        brokers = Brokers(sq, directory, config, standalone=standalone, listeners=WITH_SASL, flags=flags)
        return self.enter_context(closing(brokers))

    def sq(self, brokers: Brokers, *words: str, error: tuple[str, ...] = ()) -> str:
        """Returns the output. The command must succeed, or fail with all the texts in `error`."""
        result = run_sq(brokers.sq, *words, fails=bool(error))
        self.check_no_secret(result.stdout + result.stderr, f"the output of sq {words[0]}")
        for text in error:
            expect_in(result.stderr, text)
        return result.stdout

    def backup(self, brokers: Brokers) -> Any:
        backup = json.loads(self.sq(brokers, "backup", "--json", f"--bootstrap={brokers.bootstrap}"))
        expect(backup["complete"], True, "whether the backup is complete")
        return backup

    def restore(self, brokers: Brokers, *flags: str, error: tuple[str, ...] = ()) -> str:
        words = ("restore", self.server.url, f"--data-dir={brokers.data_dir(1)}", "--json", *flags)
        return self.sq(brokers, *words, error=error)

    def check_no_secret(self, text: str, where: str) -> None:
        # The end of a token is its signature, and a message may have cut off either end.
        if any(secret[:20] in text or secret[-20:] in text for secret in self._secrets):
            raise CheckFailed(f"{where} holds a secret or a session token")

    def check_logs_hide_secrets(self) -> None:
        for log in (*self.directory.glob("*/*.log"), *self.directory.glob("*/*.out")):
            self.check_no_secret(log.read_text(errors="replace"), str(log))

    def check_settings_hide_secrets(self, brokers: Brokers) -> None:
        admin = AdminClient(brokers.client())
        (broker,) = admin.list_topics(timeout=TIMEOUT).brokers
        (future,) = admin.describe_configs([ConfigResource("broker", str(broker))]).values()
        described = {name: entry.value for name, entry in future.result().items()}
        expect(bool(described), True, "whether DescribeConfigs returns settings")
        self.check_no_secret(str(described), "DescribeConfigs")
        for flags in ((), ("--json",)):
            shown = self.sq(brokers, "config", "show", str(brokers.config), *flags)
            expect_in(shown, self.server.url)
            expect_in(shown, self.server.endpoint)


def wait_only_in_bucket(brokers: Brokers, logs: Logs) -> None:
    brokers.wait_offsets(EARLIEST_LOCAL, ends(logs), "local retention has deleted the records")
    expect(brokers.offsets(logs, EARLIEST), dict.fromkeys(logs, 0), "the earliest offsets")


def check_time_lookups(brokers: Brokers, logs: Logs) -> None:
    with closing(Reader(brokers)) as reader:
        for quarter in range(4):
            records = {each: log[len(log) * quarter // 4] for each, log in logs.items()}
            times = [TopicPartition(*each, record.timestamp) for each, record in records.items()]
            found = {(at.topic, at.partition): at.offset for at in reader.consumer.offsets_for_times(times, TIMEOUT)}
            expect(found, {each: record.offset for each, record in records.items()}, "the offsets for times")


def check_compacted(brokers: Brokers, logs: Logs) -> bool:
    """Needs a stopped load. Returns whether every partition has lost its first, overwritten record."""
    with closing(Reader(brokers)) as reader:
        reader.assign(dict.fromkeys(logs, 0))
        found = reader.read_to(ends(logs))
    for each, sent in logs.items():
        required = {*found[each], *{record.key: record for record in sent}.values()}
        expect(found[each], [record for record in sent if record in required], f"the records of {each}")
    return all(found[each][0] != sent[0] for each, sent in logs.items())


def check_all_readers(brokers: Brokers, committed: Logs, uncommitted: Logs) -> None:
    expect(committed != uncommitted, True, "whether a transaction has aborted")
    check_records(brokers, committed, {"isolation.level": "read_committed"})
    check_records(brokers, uncommitted, {"isolation.level": "read_uncommitted"})
    check_time_lookups(brokers, committed)


def snapshot(ledger: Ledger) -> tuple[Logs, Logs]:
    return ledger.logs("plain", "transactional"), ledger.logs("plain", "transactional", committed=False)


def outage(
    scenario: Scenario, cluster: Brokers, load: Load, cold: str, stop: Callable[[], None], resume: Callable[[], None]
) -> None:
    """Nothing has read the topic `cold`, so that no broker has it in its cache."""
    tiered, ledger = partitions("plain", "transactional"), scenario.ledger
    wait_only_in_bucket(cluster, ledger.logs(cold))
    stop()
    # Later records cannot have been uploaded.
    stopped_at = cluster.offsets(tiered, LATEST)
    with closing(Reader(cluster)) as reader:
        reader.assign(dict.fromkeys(partitions(cold), 0) | stopped_at)
        # More than a segment of each partition.
        load.wait_rounds(25)
        wait_until(lambda: cluster.metric("upload_lag_seconds") >= OUTAGE_LAG_SECONDS, "the upload lag rises")
        # The untiered topic shows that retention has run since.
        cluster.wait_offsets(EARLIEST, cluster.offsets(partitions("untiered"), LATEST), "retention runs")
        local, uploaded = cluster.offsets(tiered, EARLIEST_LOCAL), cluster.offsets(tiered, LATEST_TIERED)
        if not all(local[each] <= uploaded[each] + 1 <= stopped_at[each] for each in tiered):
            raise CheckFailed(f"local from {local} and tiered to {uploaded}, after a stop at {stopped_at}")
        pending = {each: last + 1 for each, last in uploaded.items()} | dict.fromkeys(partitions("untiered"), -1)
        expect(cluster.offsets(pending, EARLIEST_PENDING_UPLOAD), pending, "the first offsets to upload")
        logs = ledger.logs("plain", "transactional")
        logs = {each: [record for record in log if record.offset >= stopped_at[each]] for each, log in logs.items()}
        reader.check(logs)
        resume()
        reader.check(ledger.logs(cold))
    wait_only_in_bucket(cluster, logs)
    wait_until(lambda: cluster.metric("upload_lag_seconds") < OUTAGE_LAG_SECONDS, "the upload lag falls")
    wait_until(lambda: cluster.metric("failing_partitions") == 0, "no upload fails")


def consume_in_group(
    brokers: Brokers, logs: Logs, committed: dict[Partition, int] | None = None
) -> dict[Partition, int]:
    """A new member must get exactly the records of `logs` from `committed` on. It commits their ends."""
    with closing(Reader(brokers, GROUP | ({} if committed else {"auto.offset.reset": "earliest"}))) as reader:
        starts = committed or dict.fromkeys(logs, 0)
        if committed:
            # librdkafka's `committed` fails if the coordinator moves, as it does in a cluster that has just grown.
            rows = json.loads(brokers.run("group", "describe", GROUP["group.id"], "--json"))["partitions"]
            found = {(row["topic"], row["partition"]): row["committed"] for row in rows}
            expect({each: found.get(each) for each in logs}, committed, "the group's offsets")
        reader.consumer.subscribe(sorted({topic for topic, _ in logs}))
        reader.check({each: [record for record in log if record.offset >= starts[each]] for each, log in logs.items()})
        offsets = [TopicPartition(*each, end) for each, end in ends(logs).items()]
        expect([at for at in reader.consumer.commit(offsets=offsets, asynchronous=False) if at.error], [], "commits")
    return ends(logs)


def describe(brokers: Brokers) -> dict[str, Any]:
    """The topics with their settings, the users and the ACLs."""
    admin = AdminClient(brokers.client())
    topics = {name: topic for name, topic in admin.list_topics(timeout=TIMEOUT).topics.items() if name[:2] != "__"}
    found: dict[str, Any] = {kind: json.loads(brokers.run(kind, "list", "--json")) for kind in ("user", "acl")}
    for resource, future in admin.describe_configs([ConfigResource("topic", name) for name in topics]).items():
        found[f"{resource.name} partitions"] = len(topics[resource.name].partitions)
        found |= {f"{resource.name} {name}": entry.value for name, entry in future.result().items()}
    return found


def check_access(brokers: Brokers, logs: Logs) -> None:
    """The user logs in with its password, and reads only what its ACL allows."""
    login = {"bootstrap.servers": brokers.address(1, "SASL_PLAINTEXT"), "security.protocol": "SASL_PLAINTEXT"}
    login |= {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "checkout", "sasl.password": PASSWORD}
    check_records(brokers, logs, login | GROUP)
    error = AdminClient(brokers.client() | login).list_topics("transactional", TIMEOUT).topics["transactional"].error
    expect(error and error.code(), KafkaError.TOPIC_AUTHORIZATION_FAILED, "the error for a topic without an ACL")


def has_three_replicas(brokers: Brokers) -> bool:
    active = [partition["segments"][-1] for topic in TOPICS for partition in brokers.partitions(topic)]
    return all(len(segment["replicas"]) == 3 for segment in active)


def run_source(scenario: Scenario, cluster: Brokers) -> dict[Partition, int]:
    """Runs the load through both outages. Returns the group's offsets."""
    ledger, server = scenario.ledger, scenario.server
    for user in ("admin", "checkout"):
        cluster.add_user(user)
    cluster.run("acl", "add", "--allow-principal=User:checkout", "--consumer", "--topic=plain", "--group=readers")
    for topic, settings in (TOPICS | {"cold-1": (BRIEF,), "cold-2": (BRIEF,)}).items():
        cluster.create(topic, 3, *settings)
    ledger.write(producer(cluster), [(each, "key", 100) for each in partitions("cold-1", "cold-2") * 5])
    with closing(Load(cluster, ledger)) as load:
        load.wait_rounds(15)
        committed, uncommitted = snapshot(ledger)
        wait_only_in_bucket(cluster, uncommitted)
        check_all_readers(cluster, committed, uncommitted)
        offsets = consume_in_group(cluster, committed)
        outage(scenario, cluster, load, "cold-1", server.kill, server.start)
        outage(scenario, cluster, load, "cold-2", server.pause, server.resume)
        offsets = consume_in_group(cluster, ledger.logs("plain", "transactional"), offsets)
        load.wait_rounds(3)
    wait_until(lambda: check_compacted(cluster, ledger.logs("compacted")), "every partition is compacted")
    return offsets


def cluster_restore(scenario: Scenario) -> None:
    ledger, credentials = scenario.ledger, scenario.server.temporary_credentials()
    source, restored = (scenario.brokers(name, credentials) for name in ("source", "restored"))
    source.form(3)
    offsets = run_source(scenario, source)
    described, tiered = describe(source), partitions("plain", "transactional", "compacted", "cold-1", "cold-2")
    # The backup has to wait for these records.
    ledger.write(producer(source), [(each, "last", 100) for each in partitions("plain", "transactional", "compacted")])
    log_ends, backup = source.offsets(tiered, LATEST), scenario.backup(source)
    source.kill(*source.live)
    for broker in source.ports:
        shutil.rmtree(source.data_dir(broker))
    covered = {
        (topic["topic"], each["partition"]): each["end_offset"]
        for topic in backup["topics"]
        for each in topic["partitions"]
        if topic["tiered"]
    }
    expect(covered, log_ends, "the end offsets of the backup")

    result = json.loads(scenario.restore(restored))
    expect((result["source_cluster_id"], result["missing_objects"]), (backup["cluster_id"], []), "the restore")
    restored.form(3)
    # librdkafka's lookups fail if a leader moves.
    restored.run("cluster", "balance", "pause")
    wait_until(partial(has_three_replicas, restored), "the topics have three replicas again")
    expect(restored.offsets(tiered, LATEST), log_ends, "the end offsets after the restore")
    found = describe(restored)
    for name in sorted({*found, *described}):
        expect(found.get(name), described.get(name), f"{name} after the restore")
    check_all_readers(restored, *snapshot(ledger))
    check_records(restored, ledger.logs("cold-1", "cold-2"))
    check_compacted(restored, ledger.logs("compacted"))
    check_access(restored, ledger.logs("plain"))

    with closing(Load(restored, ledger)) as load:
        load.wait_rounds(5)
    consume_in_group(restored, ledger.logs("plain", "transactional"), offsets)
    wait_only_in_bucket(restored, ledger.logs("plain"))
    check_all_readers(restored, *snapshot(ledger))
    check_compacted(restored, ledger.logs("compacted"))


def renamed(logs: Logs) -> Logs:
    return {(f"{topic}-restored", partition): log for (topic, partition), log in logs.items()}


def topic_restore(scenario: Scenario) -> None:
    ledger, scenario.delete_delay = scenario.ledger, "1h"
    cluster = scenario.brokers("cluster", scenario.server.temporary_credentials())
    cluster.form(3)
    for topic, settings in TOPICS.items():
        cluster.create(topic, 3, *settings)
    with closing(Load(cluster, ledger)) as load:
        load.wait_rounds(6)
    offsets = consume_in_group(cluster, ledger.logs("plain"))
    scenario.backup(cluster)
    (point,) = json.loads(cluster.run("restore", "--list", "--limit=1", "--json"))
    cluster.run("topic", "trim", "plain", "--all", "--yes")
    cluster.run("topic", "delete", "transactional")
    scenario.backup(cluster)

    cluster.add_user("checkout")
    cluster.run("acl", "add", "--allow-principal=User:checkout", "--producer", "--topic=*")
    login = ("--sasl-username=checkout", f"--sasl-password-file={cluster.directory / 'password'}")
    plain = ("restore", "--topic=plain", "--as=plain-restored", f"--before={point['time_ms'] + 1}")
    scenario.sq(cluster, *plain, *login, f"--bootstrap={cluster.address(1, 'SASL_PLAINTEXT')}", error=("Alter",))
    cluster.run(*plain, broker=2)
    cluster.run("restore", "--topic=transactional", "--as=transactional-restored", broker=3)
    scenario.sq(cluster, *plain, f"--bootstrap={cluster.bootstrap}", error=("already exists",))
    committed, uncommitted = snapshot(ledger)
    check_all_readers(cluster, renamed(committed), renamed(uncommitted))

    with closing(Reader(cluster, GROUP)) as reader:
        found = reader.consumer.committed([TopicPartition(*each) for each in offsets], TIMEOUT)
    expect({(at.topic, at.partition): at.offset for at in found}, offsets, "the group's offsets")
    ledger.write(producer(cluster), [(each, "new", 100) for each in partitions("plain-restored")])
    added = ledger.logs("plain-restored")
    check_records(cluster, {each: log + added[each] for each, log in renamed(ledger.logs("plain")).items()})


def s3_server(scenario: Scenario) -> S3Server:
    if not isinstance(scenario.server, S3Server):
        raise TypeError("this test needs an S3 server")
    return scenario.server


def read_only_source(scenario: Scenario) -> None:
    """The server has a private CA, and the source a key of its own that can only read."""
    server, ledger = s3_server(scenario), scenario.ledger
    untrusting = scenario.brokers("untrusting", server.root, standalone=True)
    scenario.sq(untrusting, "config", "check", str(untrusting.config), error=("AWS_CA_BUNDLE",))
    scenario.variables = [f"AWS_CA_BUNDLE={server.ca}"]
    source = scenario.brokers("source", server.root, standalone=True)
    source.add()
    source.create("large", 1)
    ledger.write(producer(source), [(("large", 0), "key", 500_000)] * 20)
    scenario.backup(source)
    source.kill(*source.live)

    reader = server.temporary_credentials("ListBucket", "GetObject")
    refused = scenario.brokers("refused", reader, standalone=True)
    scenario.restore(refused, error=("AccessDenied", "remote.url"))
    names = ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN")
    scenario.variables += [f"SQ_SOURCE_AWS_{name}={value}" for name, value in zip(names, reader, strict=True)]
    restored = scenario.brokers("restored", server.root, url=f"{URL}-drill", standalone=True)
    before = server.list_all("")
    scenario.restore(restored, f"--config={restored.config}")
    restored.add()
    check_records(restored, ledger.logs("large"))
    expect(server.list_all(""), before, "the source's objects")


def collect_orphan(scenario: Scenario, brokers: Brokers, cluster_id: str) -> None:
    """Plants an object of an unknown topic, last in the listing, and waits until it is deleted."""
    orphan = f"{cluster_id}/data/ffffffff-ffff-4fff-bfff-ffffffffffff/0/{0:020}-0-{0:016x}"
    scenario.server.put(orphan)
    # An idle broker does not list the bucket.
    brokers.create(f"topic-{secrets.token_hex(4)}", 1)
    wait_until(lambda: not scenario.server.list_page(orphan), "the orphan is collected")


def shared_bucket(scenario: Scenario) -> None:
    server, ledgers = scenario.server, [Ledger(), Ledger()]
    first, second, restored = (scenario.brokers(name, server.root, standalone=True) for name in ("a", "b", "restored"))
    ids = []
    # The first broker has more than two parts of 8 MiB, so one object is large even if an early upload splits them.
    for brokers, ledger, count in zip((first, second), ledgers, (36, 2), strict=True):
        brokers.add()
        # Without an undo window, a deleted topic's objects are collected at once.
        brokers.create("large", 1, BRIEF, "undo.window.ms=0")
        ledger.write(producer(brokers), [(("large", 0), "key", 500_000)] * count)
        ids.append(scenario.backup(brokers)["cluster_id"])
        wait_only_in_bucket(brokers, ledger.logs("large"))
    objects = [server.list_all(f"{each}/data/") for each in ids]
    expect(any(map(server.has_parts, objects[0])), True, f"whether one of {objects[0]} has several parts")

    # sq did not write these keys, so it must leave them, and they fill the first page of its listing.
    foreign = [f"{ids[1]}/data/0/{n:04}" for n in range(server.page_keys + 1)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(server.put, foreign))
    expect(list(server.list_page(f"{ids[1]}/data/")), foreign[:-1], "the first page")
    collect_orphan(scenario, second, ids[1])
    collect_orphan(scenario, first, ids[0])
    expect(server.list_all(f"{ids[0]}/data/"), objects[0], "the first cluster's objects")
    expect(list(server.list_all(f"{ids[1]}/data/")), [*foreign, *objects[1]], "the second cluster's objects")
    for brokers, ledger in zip((first, second), ledgers, strict=True):
        check_records(brokers, ledger.logs("large"))

    # A restored copy is a third cluster, which keeps its records when the source deletes them.
    scenario.restore(restored, error=("--cluster", *ids))
    scenario.restore(restored, f"--cluster={ids[0]}")
    first.run("topic", "delete", "large", "--yes")
    wait_until(lambda: not server.list_all(f"{ids[0]}/data/"), "the deleted topic's objects are collected")
    restored.add()
    check_records(restored, ledgers[0].logs("large"))
    check_records(second, ledgers[1].logs("large"))


def wrong_settings(scenario: Scenario) -> None:
    good = scenario.server.temporary_credentials()
    cases = {
        "bucket": (good, "s3://absent/prefix", ("s3://absent", "NoSuchBucket", "check remote.url")),
        "secret": (good._replace(secret=secrets.token_hex(20)), URL, (URL, "Check AWS_SECRET_ACCESS_KEY")),
        "token": (good._replace(token=secrets.token_hex(100)), URL, (URL, "InvalidTokenId")),
    }
    for name, (credentials, url, error) in cases.items():
        brokers, ledger = scenario.brokers(name, credentials, url=url, standalone=True), Ledger()
        scenario.sq(brokers, "config", "check", str(brokers.config), error=error)
        scenario.sq(brokers, "restore", url, f"--data-dir={brokers.directory / 'restored'}", error=error)
        brokers.add()
        brokers.create("plain", 1, BRIEF)
        ledger.write(producer(brokers), [(("plain", 0), "key", 100)])
        scenario.sq(brokers, "backup", f"--bootstrap={brokers.bootstrap}", error=error)
        wait_until(partial(has_logged, brokers, error), f"the log has {error}")
        check_records(brokers, ledger.logs("plain"))
    for verb, actions in {"write": (), "delete": ("PutObject",)}.items():
        limited = s3_server(scenario).temporary_credentials("ListBucket", "GetObject", *actions)
        brokers = scenario.brokers(verb, limited, standalone=True)
        scenario.sq(brokers, "config", "check", str(brokers.config), error=(f"cannot {verb}", "AccessDenied"))
    brokers = scenario.brokers("good", good, standalone=True)
    scenario.sq(brokers, "config", "check", str(brokers.config))
    brokers.add()
    scenario.backup(brokers)
    scenario.check_settings_hide_secrets(brokers)


def purge(scenario: Scenario) -> None:
    server = scenario.server
    brokers = scenario.brokers("broker", server.root, standalone=True)
    brokers.add()

    def delete(topic: str) -> None:
        brokers.create(topic, 1)
        scenario.ledger.write(producer(brokers), [((topic, 0), "key", 100)])
        scenario.backup(brokers)
        brokers.run("topic", "delete", topic)

    def purge_says(topic: str, text: str | None) -> bool:
        """Whether it fails with `text`, or succeeds for `None`."""
        words = ("topic", "purge", topic, "--yes", f"--bootstrap={brokers.bootstrap}")
        try:
            return (text or "") in run_sq(brokers.sq, *words, fails=text is not None).stdout
        except CheckFailed:
            return False

    delete("first")
    wait_until(lambda: purge_says("first", None), "the first purge succeeds")
    if isinstance(server, S3Server):
        server.keep_deleted()
        delete("second")
        wait_until(lambda: purge_says("second", "can still bring back 1 "), "the purge finds the deleted object")
        server.forget_deleted()
        expect(purge_says("second", None), True, "whether the last purge succeeds")


def has_logged(brokers: Brokers, texts: tuple[str, ...]) -> bool:
    brokers.check_alive()
    return any(all(text in line for text in ("ERROR", *texts)) for line in brokers.log(1).splitlines())


def run(test: Callable[[Scenario], None], options: argparse.Namespace, directory: Path) -> None:
    with Scenario(options.sq, S3Server(options.minio, directory), directory) as scenario:
        if test is read_only_source:
            scenario.server.use_private_ca()
        scenario.server.start()
        test(scenario)
    scenario.check_logs_hide_secrets()


def main() -> int:
    parser = argument_parser(__doc__, jobs=2)
    parser.add_argument("--minio", type=Path, default=ROOT / "target/s3/bin/minio", help="the S3 server's binary")
    options = parser.parse_args()
    if not options.minio.is_file():
        parser.error(f"{options.minio} is missing; run `bash .ci/run s3_server`")
    tests = {
        "cluster restore": cluster_restore,
        "topic restore": topic_restore,
        "read-only source": read_only_source,
        "shared bucket": shared_bucket,
        "wrong settings": wrong_settings,
        "purge": purge,
    }
    return run_jobs({name: partial(run, test, options) for name, test in tests.items()}, options)


if __name__ == "__main__":
    sys.exit(main())
