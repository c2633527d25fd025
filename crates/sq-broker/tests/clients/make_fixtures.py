#!/usr/bin/env python3
"""Writes the data directory fixtures that `tests/it/upgrade.rs` opens.

Each archive holds `expected.json`, and `data/` or a `broker-N/` for each member. A tiered fixture also has `bucket/`,
and one with a running mirror has its source in `source/data/`.
`expected.json` lists what was sent and acknowledged; no record in it is read back from the broker.
"""

import argparse
import json
import shutil
import struct
import subprocess
import tarfile
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import crc32c
import lz4.frame
from confluent_kafka import AcknowledgeType, Consumer, Producer, ShareConsumer, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic

from suite import reassign, wire
from suite.checks import CheckFailed, wait_until
from suite.clients import CODECS, HERE
from suite.cluster import Cluster
from suite.deployment import Deployment
from suite.lines import Record
from suite.routing import follow_leader
from suite.tiered import EARLIEST_LOCAL, LATEST
from suite.tiered import Connection as OffsetsConnection

# No reserve file keeps the archive small; frequent recovery points put some in it.
CONFIG = "reserve_bytes = 0\nrecovery_point_bytes = 4096\n"
AUTHORIZATION = 'security.authorization = true\nsecurity.super_users = ["User:ANONYMOUS"]\n'
RECORDS_PER_BATCH = 3
NO_PRODUCER = (-1, -1, -1)
# The topic does not exist, so the records that the group gives up wait for it.
DEAD_LETTERS = "errors.deadletterqueue.topic.name=dlq.t errors.deadletterqueue.copy.record.enable=true"
KINDS = (
    *("clean", "killed", "cluster", "four-brokers", "state", "tiered", "journal", "staging", "cached"),
    *("swap", "cuts", "ring"),
    *(
        "backup",
        "backup-cluster",
        "mirror",
        "overrides",
        "share",
        "features",
        "features-cluster",
        "undo",
        "dead-letters",
        "reassignment",
        "holds",
        "holds-cluster",
        "notes",
    ),
)


class Connection(wire.Connection):
    def init_producer_id(self) -> int:
        _, error, producer_id, _ = struct.unpack(">ihqh", self._call(22, 0, struct.pack(">hi", -1, 60_000)))
        if error:
            raise CheckFailed(f"InitProducerId: error {error}")
        return int(producer_id)

    @follow_leader(wire.WireError)
    def produce_batch(self, topic: str, partition: int, batch: bytes) -> int:
        body = struct.pack(">hhiih", -1, -1, 30_000, 1, len(topic)) + topic.encode()
        response = self._call(0, 7, body + struct.pack(">iii", 1, partition, len(batch)) + batch)
        error, offset = struct.unpack_from(">hq", response, 14 + len(topic))
        if error:
            raise wire.WireError(f"Produce to {topic}-{partition}: error {error}")
        return int(offset)


def encode(records: list[Record], codec: str, producer: tuple[int, int, int]) -> bytes:
    plain = wire.encode_batch(records)
    body = struct.pack(">h", wire.CODECS[codec]) + plain[23:43] + struct.pack(">qhii", *producer, len(records))
    # Kafka requires independent LZ4 blocks.
    body += lz4.frame.compress(plain[61:], block_linked=False) if codec == "lz4" else wire.compress(codec, plain[61:])
    return bytes(struct.pack(">qiibI", 0, 9 + len(body), -1, 2, crc32c.crc32c(body)) + body)


class Workload:
    def __init__(self, sq: Deployment | Cluster) -> None:
        self.sq = sq
        self.now_ms = time.time_ns() // 1_000_000
        self.topics: dict[str, Any] = {}
        self.groups: dict[str, Any] = {}
        self.consumers: list[Consumer | ShareConsumer] = []
        self.admin = AdminClient({"bootstrap.servers": sq.bootstrap, "log_level": 0})

    def create(self, topic: str, partitions: int = 1, segment_bytes: int = 8192, brokers: tuple[int, ...] = ()) -> None:
        configs = {"segment.bytes": str(segment_bytes), "retention.ms": "-1"}
        placement: dict[str, Any] = {"replica_assignment": [list(brokers)] * partitions} if brokers else {}
        self.admin.create_topics([NewTopic(topic, partitions, config=configs, **placement)])[topic].result()
        uuid = self.admin.describe_topics(TopicCollection([topic]))[topic].result().topic_id
        self.topics[topic] = {
            "id": struct.pack(">qq", uuid.get_most_significant_bits(), uuid.get_least_significant_bits()).hex(),
            "configs": configs,
            "partitions": [{"start": 0, "end": 0, "batches": []} for _ in range(partitions)],
        }

    def append(
        self, topic: str, index: int = 0, codec: str = "none", producer: tuple[int, int, int] = NO_PRODUCER
    ) -> None:
        partition = self.topics[topic]["partitions"][index]
        base = partition["end"]
        records = [
            Record(self.now_ms + n, b"%d" % n, f"{topic}-{index}-{n}".ljust(400, ".").encode(), (("header", b"x"),))
            for n in range(base, base + RECORDS_PER_BATCH)
        ]
        batch = encode(records, codec, producer)
        with Connection(self.sq.port) as connection:
            if connection.produce_batch(topic, index, batch) != base:
                raise CheckFailed(f"{topic}-{index} did not assign offset {base}")
        partition["batches"].append({"offset": base, "hex": batch.hex()})
        partition["end"] += RECORDS_PER_BATCH

    def fill(self, topic: str, batches: int) -> None:
        for _ in range(batches):
            self.append(topic)

    def trim(self, topic: str, offset: int) -> None:
        for future in self.admin.delete_records([TopicPartition(topic, 0, offset)]).values():
            future.result()
        partition = self.topics[topic]["partitions"][0]
        partition["start"] = offset
        partition["batches"] = [each for each in partition["batches"] if each["offset"] + RECORDS_PER_BATCH > offset]

    def write_logs(self) -> None:
        for topic in ("trimmed", "emptied", "deleted", "recreated"):
            self.create(topic)
            self.fill(topic, 14)
        # Inside a batch of the second segment.
        self.trim("trimmed", 22)
        self.trim("emptied", 14 * RECORDS_PER_BATCH)
        for topic, future in self.admin.delete_topics(["deleted", "recreated"]).items():
            future.result()
            del self.topics[topic]
        for topic in ("recreated", "idempotent"):
            self.create(topic)
        self.append("recreated")
        self.create("rolled", partitions=3)
        self.fill("rolled", 14)
        for codec in CODECS:
            self.append("rolled", 1, codec)

    def write_idempotent(self) -> None:
        """Leaves one producer's last batch in a sealed segment and another's in the active one."""
        for batches in (2, 12):
            with Connection(self.sq.port) as connection:
                producer_id = connection.init_producer_id()
            for n in range(batches):
                self.append("idempotent", producer=(producer_id, 0, n * RECORDS_PER_BATCH))

    def write_recycled(self, data_dir: Path) -> None:
        """Ends in a reused file that still holds deleted records after the log end."""
        directory = data_dir / "recycled" / "0"
        self.create("recycled", segment_bytes=24_576)
        self.fill("recycled", 60)
        self.trim("recycled", 170)
        wait_until(lambda: len(list(directory.glob("*.spare"))) > 1, "deleted segments are kept for reuse")

        def has_stale_records() -> bool:
            active = max(directory.glob("*.wal")).read_bytes()
            if any(b"recycled-0-%d." % n in active for n in range(150)):
                return True
            self.append("recycled")
            return False

        wait_until(has_stale_records, "the active segment is a reused file")

    def write_altered_topic(self) -> None:
        self.create("altered")
        self.append("altered")
        self.admin.create_partitions([NewPartitions("altered", 2)])["altered"].result()
        self.topics["altered"]["partitions"].append({"start": 0, "end": 0, "batches": []})
        self.append("altered", 1)
        changes = {"segment.bytes": "16384", "compression.type": "gzip", "message.timestamp.type": "LogAppendTime"}
        entries = [ConfigEntry(*change, incremental_operation=AlterConfigOpType.SET) for change in changes.items()]
        resource = ConfigResource("topic", "altered", incremental_configs=entries)
        self.admin.incremental_alter_configs([resource])[resource].result()
        self.topics["altered"]["configs"] |= changes

    def join(self, group: str, protocol: str) -> Consumer:
        settings = {"group.id": group, "group.protocol": protocol, "enable.auto.commit": False, "log_level": 0}
        consumer = Consumer({"bootstrap.servers": self.sq.bootstrap} | settings)
        consumer.subscribe(["rolled"])
        wait_until(lambda: consumer.poll(0) is None and len(consumer.assignment()) == 3, f"{group} is stable")
        offset = 10 + len(self.groups)
        for each in (1, offset):
            consumer.commit(offsets=[TopicPartition("rolled", 0, each, f"by {group}")], asynchronous=False)
        # confluent-kafka sends the metadata with its terminating NUL.
        self.groups[group] = {"protocol": protocol, "state": "Stable", "offset": offset, "metadata": f"by {group}\0"}
        return consumer

    def write_groups(self) -> None:
        for protocol in ("classic", "consumer"):
            self.consumers.append(self.join(f"{protocol}-stable", protocol))
            self.join(f"{protocol}-empty", protocol).close()
            self.groups[f"{protocol}-empty"]["state"] = "Empty"
        self.join("deleted", "classic").close()
        self.admin.delete_consumer_groups(["deleted"])["deleted"].result()
        del self.groups["deleted"]

    def write_user_and_acl(self) -> None:
        for line in ("user add checkout", "acl add --allow-principal User:checkout --producer --topic rolled"):
            command = [str(self.sq.sq), *line.split(), f"--bootstrap=127.0.0.1:{self.sq.port}"]
            subprocess.run(command, input=b"fixture-password", check=True)

    def write_journaled(self, *data_dirs: Path) -> None:
        """Spreads appends over enough partitions that the last ones are only in the journal."""
        if "journaled" not in self.topics:
            self.create("journaled", partitions=8)
        for n in range(72):
            self.append("journaled", n % 8)
        if not any((each / "@journal-in-use").exists() for each in data_dirs):
            raise CheckFailed("the journal was not used")


def write_one_broker(binary: Path, version: int, kind: str, directory: Path) -> dict[str, Any]:
    flags = ("--bootstrap-cluster",) if kind == "cluster" else ()
    config = CONFIG + (AUTHORIZATION if version >= 3 else "")
    with Deployment(binary, directory, config=config, flags=flags) as sq:
        workload = Workload(sq)
        workload.write_logs()
        # The directory then holds files of an earlier clean stop as well as newer appends.
        sq.stop()
        sq.start()
        if version >= 2:
            workload.write_altered_topic()
            workload.write_groups()
        if kind != "cluster":
            workload.write_recycled(sq.data_dir)
        workload.fill("rolled", 7)
        workload.write_idempotent()
        if version >= 3:
            workload.write_user_and_acl()
            workload.write_journaled(sq.data_dir)
        if kind == "clean":
            sq.stop()
    return {"topics": workload.topics, "groups": workload.groups}


def write_four_brokers(binary: Path, directory: Path) -> dict[str, Any]:
    (directory / "secret").write_text("the secret of the fixture")
    config = f'{CONFIG}{AUTHORIZATION}group.log_partitions = 2\ncluster.secret_file = "{directory}/secret"\n'
    with closing(Cluster(binary, directory, config)) as cluster:
        brokers = [cluster.add() for _ in range(4)]
        cluster.wait_healthy()
        workload = Workload(cluster)
        workload.write_logs()
        workload.write_altered_topic()
        workload.write_groups()
        workload.fill("rolled", 14)
        workload.create("assigned", brokers=(4, 2, 3))
        workload.fill("assigned", 8)
        cluster.run("cluster", "balance", "pause")
        workload.write_idempotent()
        workload.write_user_and_acl()
        segments = cluster.partitions("rolled")[0]["segments"]
        if len({frozenset(each["replicas"]) for each in segments if each["state"] == "sealed"}) < 2:
            raise CheckFailed(f"the sealed segments share one replica set: {segments}")
        workload.write_journaled(*map(cluster.data_dir, brokers))
        peers = list(map(cluster.peer_address, brokers))
    return {"topics": workload.topics, "groups": workload.groups, "peers": peers}


def write_state(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves a compacted topic `t` with committed, aborted and open transactions, and offsets of group `g`."""
    config = f"{CONFIG}compaction.check_interval_ms = 50\ngroup.log_partitions = 1\ntransaction.log_partitions = 1\n"
    with Deployment(binary, directory, config=config) as sq:
        client: dict[str, Any] = {"bootstrap.servers": sq.bootstrap, "log_level": 0}
        admin = AdminClient(client)
        settings = {"cleanup.policy": "compact", "segment.bytes": "2048", "min.cleanable.dirty.ratio": "0"}
        admin.create_topics([NewTopic("t", 1, config=settings)])["t"].result()
        group = Consumer(client | {"group.id": "g"}).consumer_group_metadata()
        producer = Producer(client | {"transactional.id": "p", "transaction.timeout.ms": 900_000})
        producer.init_transactions()

        def send(offset: int, **records: str | None) -> None:
            producer.begin_transaction()
            for key, value in records.items():
                producer.produce("t", value, key)
            producer.flush()
            producer.send_offsets_to_transaction([TopicPartition("t", 0, offset)], group)

        send(1, a="1", b="1", c="1")
        producer.commit_transaction()
        send(2, a="2", b=None)
        producer.commit_transaction()
        send(3, seal="." * 2048)
        producer.commit_transaction()
        wait_until(lambda: not (sq.data_dir / "t" / "0" / f"{0:020}.wal").exists(), "the first segment is compacted")
        send(4, a="aborted")
        producer.abort_transaction()
        send(5, c="open")
    return {"topics": {}, "groups": {}}


def write_tiered(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves a backup of everything. The records of `rolled` and `trimmed` are only in the bucket."""
    config = f'{CONFIG}{AUTHORIZATION}remote.url = "{directory}/bucket"\ngroup.log_partitions = 2\n'
    config += "retention_check_interval_ms = 100\nspare_segment_bytes = 0\n"
    with Deployment(binary, directory, config=config) as sq:

        def run(*words: str) -> None:
            subprocess.run([binary, *words, f"--bootstrap={sq.bootstrap}"], check=True)

        def is_on_broker(topic: str) -> bool:
            try:
                return any(f"{topic}-".encode() in path.read_bytes() for path in sq.data_dir.glob(f"{topic}/*/*.wal"))
            except FileNotFoundError:
                return True

        workload = Workload(sq)
        workload.write_logs()
        workload.write_altered_topic()
        workload.write_groups()
        workload.write_idempotent()
        workload.write_user_and_acl()
        for topic in ("rolled", "trimmed"):
            run("topic", "alter", topic, "--config=local.retention.ms=1")
            workload.topics[topic]["configs"]["local.retention.ms"] = "1"
        run("backup")
        wait_until(lambda: not any(map(is_on_broker, ("rolled", "trimmed"))), "local retention has run")
    return {"topics": workload.topics, "groups": workload.groups}


def write_backup(workload: Workload) -> dict[str, Any]:
    """Leaves transactions over `ledger`, the compacted topic `t` and group `g`, both in a backup and after it.

    The records of `ledger` and `rolled` that the backup has are only in the bucket.
    """
    sq = workload.sq

    def run(line: str) -> str:
        return subprocess.check_output([sq.sq, *line.split(), f"--bootstrap=127.0.0.1:{sq.port}"], text=True)

    def is_only_in_bucket(topic: str) -> bool:
        with OffsetsConnection(sq.port) as connection:
            return connection.list_offset_v9(topic, 0, EARLIEST_LOCAL) == connection.list_offset_v9(topic, 0, LATEST)

    workload.create("rolled", partitions=3)
    workload.fill("rolled", 8)
    workload.create("trimmed")
    workload.fill("trimmed", 3)
    workload.trim("trimmed", 4)
    workload.create("idempotent")
    workload.write_idempotent()
    workload.write_groups()
    workload.write_user_and_acl()
    run("topic alter rolled --config=local.retention.ms=1")
    workload.topics["rolled"]["configs"]["local.retention.ms"] = "1"
    run("topic create ledger --config=retention.ms=-1 --config=local.retention.ms=1")
    # A restore runs at today's date, when the tombstone must still be there.
    settings = ("cleanup.policy=compact", "segment.bytes=2048", "min.cleanable.dirty.ratio=0")
    run("topic create t " + " ".join(f"--config={each}" for each in (*settings, f"delete.retention.ms={2**50}")))

    client: dict[str, Any] = {"bootstrap.servers": sq.bootstrap, "log_level": 0}
    group = Consumer(client | {"group.id": "g"}).consumer_group_metadata()
    producer = Producer(client | {"transactional.id": "p", "transaction.timeout.ms": 900_000})
    producer.init_transactions()

    def send(number: int, outcome: str, **records: str | None) -> None:
        producer.begin_transaction()
        producer.produce("ledger", outcome, str(number))
        for key, value in records.items():
            producer.produce("t", value, key)
        producer.flush()
        producer.send_offsets_to_transaction([TopicPartition("t", 0, number)], group)
        if outcome != "open":
            (producer.commit_transaction if outcome == "committed" else producer.abort_transaction)()

    send(1, "committed", a="1", b="1", c="1")
    send(2, "aborted", a="aborted")
    send(3, "committed", a="2", b=None)
    send(4, "committed", seal="." * 2048)
    send(5, "aborted", c="aborted")
    # Compaction waits for the uploads, and the second backup has its result.
    run("backup")
    wait_until(lambda: run("consume t -n 1 --print offset") == "2\n", "the first segment is compacted")
    wait_until(lambda: all(map(is_only_in_bucket, ("rolled", "ledger"))), "local retention has run")
    run("backup")
    send(6, "committed", d="1")
    send(7, "aborted", d="aborted")
    send(8, "open", e="open")
    return {"topics": workload.topics, "groups": workload.groups, "transactional": ["ledger", "t", "g"]}


def write_features(workload: Workload, directory: Path) -> dict[str, Any]:
    """Adds quotas, settings, a share group and a mirror to `write_backup`, and then records that stay in the journal."""
    sq = workload.sq

    def run(line: str, records: str = "", port: int = sq.port) -> str:
        command = [str(sq.sq), *line.split(), f"--bootstrap=127.0.0.1:{port}"]
        return subprocess.check_output(command, input=records, text=True)

    run("config set log.retention.ms=-1")
    run("config set max.connections.per.ip=500 --broker=1")
    run("config set share.auto.offset.reset=earliest share.delivery.count.limit=2 --group=q")
    run("quota set request_percentage=12.5 --default-user --client-id=app")
    run("quota set producer_byte_rate=1048576 --user=checkout")
    run("quota set connection_creation_rate=5 --ip=10.0.0.1")
    run("produce jobs", "a\nb\nc\nd\ne\nf\n")
    workload.consumers.append(acknowledge_some(sq.bootstrap, "jobs"))

    with tempfile.TemporaryDirectory() as other:
        with Deployment(sq.sq, Path(other), config=f"{CONFIG}group.log_partitions = 1\n") as source:
            for topic in ("copied", "promoted"):
                run(f"topic create {topic} --config=retention.ms=-1", port=source.port)
                run(f"produce {topic}", "a\nb\n", source.port)
            run("consume copied --group=h -n 1", port=source.port)
            (directory / "client.properties").write_text(f"bootstrap.servers={source.bootstrap}\n")
            run(f"mirror create old --source-config={directory}/client.properties")
            run("mirror promote old --topic=promoted --yes")
            run("produce promoted", "own\n")
            wait_until(lambda: run("consume copied") == "a\nb\n", "the topic is copied")
            wait_until(lambda: json.loads(run("mirror status old --json"))["groups"]["copied"], "the group is copied")
            source.stop()
        shutil.copytree(source.data_dir, directory / "source" / "data")

    workload.create("journaled", partitions=8, segment_bytes=16_384)
    expected = write_backup(workload)
    workload.write_journaled(*directory.iterdir())
    return expected | {"features": ["jobs", "q", "copied", "promoted", "h"]}


def write_with_bucket(binary: Path, kind: str, directory: Path) -> dict[str, Any]:
    def write(workload: Workload) -> dict[str, Any]:
        return write_features(workload, directory) if has_features else write_backup(workload)

    has_features = kind.startswith("features")
    config = f'{CONFIG}{AUTHORIZATION}remote.url = "{directory}/bucket"\nspare_segment_bytes = 0\n'
    config += "retention_check_interval_ms = 100\ncompaction.check_interval_ms = 50\n"
    config += "group.log_partitions = 1\ntransaction.log_partitions = 1\n"
    config += "mirror.quiet_ms = 0\n" if has_features else ""
    if not kind.endswith("-cluster"):
        with Deployment(binary, directory, config=config) as sq:
            # Its consumers must outlive the broker, or they would leave their groups.
            workload = Workload(sq)
            return write(workload)
    (directory / "secret").write_text("the secret of the fixture")
    with closing(Cluster(binary, directory, f'{config}cluster.secret_file = "{directory}/secret"\n')) as cluster:
        brokers = [cluster.add() for _ in range(3)]
        cluster.wait_healthy()
        workload = Workload(cluster)
        return write(workload) | {"peers": list(map(cluster.peer_address, brokers))}


def write_mirror(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves a paused mirror of the topic `t` of `write_state` and a group `h`, and its promoted topic `done`."""
    with tempfile.TemporaryDirectory() as other:
        write_state(binary, Path(other))
        config = f"{CONFIG}group.log_partitions = 1\nmirror.quiet_ms = 0\n"
        with Deployment(binary, Path(other)) as source, Deployment(binary, directory, config=config) as sq:

            def run(line: str, broker: Deployment = sq) -> str:
                command = [str(binary), *line.split(), f"--bootstrap={broker.bootstrap}"]
                return subprocess.check_output(command, input="a\n", text=True)

            run("produce done", source)
            run("consume t --group=h -n 1", source)
            (Path(other) / "client.properties").write_text(f"bootstrap.servers={source.bootstrap}\n")
            run(f"mirror create old --source-config={other}/client.properties")
            run("mirror promote old --topic=done --yes")
            # The open transaction's record stays behind.
            wait_until(lambda: json.loads(run("mirror status old --json"))["totals"]["lag_records"] == 1, "t is copied")
            wait_until(lambda: json.loads(run("mirror status old --json"))["groups"]["copied"], "the group is copied")
            run("mirror pause old")
    return {"topics": {}, "groups": {}}


def acknowledge_some(bootstrap: str, topic: str) -> ShareConsumer:
    """Joins the group `q`. Of six records, accepts two, rejects one, exhausts one and releases two."""
    worker = ShareConsumer({"bootstrap.servers": bootstrap, "group.id": "q", "share.acknowledgement.mode": "explicit"})
    worker.subscribe([topic])
    accept, release, reject = AcknowledgeType.ACCEPT, AcknowledgeType.RELEASE, AcknowledgeType.REJECT
    for verdicts in ([accept, release, reject, release, accept, release], [release]):
        for message, verdict in zip(worker.poll(30), verdicts, strict=True):
            worker.acknowledge(message, verdict)
        if any(worker.commit_sync().values()):
            raise CheckFailed("an acknowledgement failed")
    return worker


def share_records(sq: Deployment | Cluster, settings: str) -> ShareConsumer:
    for line in (
        "config set log.retention.ms=-1",
        f"config set share.auto.offset.reset=earliest share.delivery.count.limit=2 {settings} --group=q",
        "produce t",
    ):
        command = [str(sq.sq), *line.split(), f"--bootstrap={sq.bootstrap}"]
        subprocess.check_output(command, input=b"a\nb\nc\nd\ne\nf\n")
    return acknowledge_some(sq.bootstrap, "t")


def write_share_group(binary: Path, directory: Path, settings: str = "") -> dict[str, Any]:
    """Leaves a member of the group `q`. Of six records, it has accepted, exhausted, rejected and locked some."""
    with Deployment(binary, directory, config=CONFIG) as sq:
        _member = share_records(sq, settings)
        sq.kill()
    return {"topics": {}, "groups": {}}


def write_overrides(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves a setting in each scope, and quotas. The retention keeps the records of `t`."""
    with Deployment(binary, directory, config=CONFIG) as sq:
        for line in (
            "config set log.retention.ms=-1",
            "produce t",
            "config set num.partitions=2 --broker=1",
            "config set consumer.session.timeout.ms=50s --group=g",
            "quota set request_percentage=12.5 --default-user --client-id=app",
            "quota set connection_creation_rate=5 --ip=10.0.0.1",
        ):
            subprocess.check_output([str(binary), *line.split(), f"--bootstrap={sq.bootstrap}"], input=b"a\nb\n")
    return {"topics": {}, "groups": {}}


def write_journal(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves records that are only in `journal/`, the broker's `journal.dir`."""
    config = f'{CONFIG}journal.dir = "{directory}/journal"\njournal.max_bytes = "16MiB"\n'
    with Deployment(binary, directory, config=config) as sq:
        Workload(sq).write_journaled(directory / "data")
        sq.kill()
    return {"topics": {}, "groups": {}}


def write_staging(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves three brokers with replicas that are only in their staging logs."""
    (directory / "secret").write_text("the secret of the fixture")
    config = f'{CONFIG}{AUTHORIZATION}group.log_partitions = 2\ncluster.secret_file = "{directory}/secret"\n'
    partitions = 32
    with closing(Cluster(binary, directory, config)) as cluster:
        brokers = [cluster.add() for _ in range(3)]
        cluster.wait_healthy()
        workload = Workload(cluster)
        workload.write_logs()
        workload.write_groups()
        workload.write_idempotent()
        workload.write_user_and_acl()
        workload.create("staged", partitions)
        for n in range(2 * partitions):
            workload.append("staged", n % partitions)
        peers = list(map(cluster.peer_address, brokers))
    if list(directory.glob(f"*/@segments/*-{partitions - 1}-*")):
        raise CheckFailed("the last partition is not staged")
    return {"topics": workload.topics, "groups": workload.groups, "peers": peers}


def write_reassignment(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves three brokers with an ordered pin, a finished reassignment, and one whose target was decommissioned."""
    (directory / "secret").write_text("the secret of the fixture")
    config = f'{CONFIG}{AUTHORIZATION}group.log_partitions = 2\ncluster.secret_file = "{directory}/secret"\n'
    with closing(Cluster(binary, directory, config, steady=True)) as cluster:
        cluster.form(4)
        cluster.stop(4)
        workload = Workload(cluster)
        for topic, brokers in {"ordered": (1, 3, 2), "moved": (1, 2), "moving": (2, 1)}.items():
            workload.create(topic, brokers=brokers)
            workload.fill(topic, 8)
        with reassign.Connection(cluster.port) as connection:
            connection.reassign("moved", {0: [3, 2]})
            connection.reassign("moving", {0: [2, 4, 1]})
            wait_until(lambda: not connection.ongoing("moved", [0]), "the partition has moved")
        cluster.run("cluster", "decommission", 4, "--force")
        workload.write_logs()
        workload.write_groups()
        workload.write_idempotent()
        workload.write_user_and_acl()
        peers = list(map(cluster.peer_address, cluster.live))
    shutil.rmtree(cluster.data_dir(4))
    return {"topics": workload.topics, "groups": workload.groups, "peers": peers}


def run(sq: Deployment | Cluster, line: str, records: str = "") -> str:
    command = [str(sq.sq), *line.split(), f"--bootstrap={sq.bootstrap}"]
    return subprocess.check_output(command, input=records, text=True)


def hold_records(sq: Deployment | Cluster) -> None:
    def create(topic: str, records: str, *settings: str) -> None:
        run(sq, f"topic create {topic} --config=retention.ms=-1 {' '.join(settings)}")
        run(sq, f"produce {topic}", records)

    create("trimmed", "a\nb\nc\nd\n")
    run(sq, "topic trim trimmed --before-offset=2 --yes")
    create("reused", "e\nf\ng\n", "--config=max.message.bytes=123456")
    run(sq, "consume reused --group=g -n 1")
    run(sq, "topic delete reused")
    create("reused", "new\n")
    create("before", "h\ni\n")
    run(sq, "topic delete before")
    run(sq, "topic undo before --as=after --yes")
    run(sq, "produce after", "j\n")
    held = [(row["topic"], row["held"], row["offsets"]) for row in json.loads(run(sq, "topic undo --json"))]
    if held != [("reused", "topic", 3), ("trimmed", "records", 2)]:
        raise CheckFailed(f"the broker holds {held}")


def leave_notes(sq: Deployment) -> None:
    """Leaves a topic that waits for its first compaction, and a deleted group with an offset in it."""
    run(sq, "topic create waiting --config=retention.ms=-1")
    run(sq, "produce waiting --key-separator==", "k=1\nk=2\nk=3\n")
    run(sq, "topic alter waiting --config=cleanup.policy=compact")
    run(sq, "consume waiting --group=deleted -n 1")
    run(sq, "group delete deleted")


def write_undo(binary: Path, directory: Path, has_notes: bool) -> dict[str, Any]:
    """Leaves held records of `trimmed`, a held and a new topic `reused`, and `before` brought back as `after`."""
    # A test opens the fixture at today's date, when the group's offset must still be there.
    config = f"{CONFIG}group.log_partitions = 1\ngroup.offsets_retention_ms = 3000000000000\n"
    with Deployment(binary, directory, config=config) as sq:
        hold_records(sq)
        if has_notes:
            leave_notes(sq)
    return {"topics": {}, "groups": {}}


def write_swap(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves `orders` swapped back, and a group that has read the first record of both topics."""
    config = f"{CONFIG}group.log_partitions = 1\ngroup.offsets_retention_ms = 3000000000000\n"
    with Deployment(binary, directory, config=config) as sq:
        for records, last in (("a\nb\nc\n", "delete orders --yes"), ("x\ny\nz\n", "undo orders --swap --yes")):
            run(sq, "topic create orders --config=retention.ms=-1")
            run(sq, "produce orders", records)
            run(sq, "consume orders --group=g -n 1")
            run(sq, f"topic {last}")
        # The answer waits until the state log has the returns.
        run(sq, "group describe g")
    return {"topics": {}, "groups": {}}


def write_cached(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves a cached topic after two kills, so that it has both a gap and the mark."""
    with closing(Cluster(binary, directory, CONFIG, standalone=True)) as cluster:
        cluster.add()
        cluster.run("topic", "create", "cached", "--config=write.caching=true", "--config=retention.ms=-1")
        for value in ("before", "after"):
            command = [str(binary), "produce", "cached", f"--bootstrap={cluster.bootstrap}"]
            subprocess.run(command, input=f"{value}\n", text=True, check=True)
            wait_until(lambda: list(directory.rglob("@cached")), "the log caches its writes")
            cluster.kill(1)
            if value == "before":
                cluster.start(1)
    return {"topics": {}, "groups": {}}


def write_ring(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves a cached topic whose last record is only in the ring."""
    with closing(Cluster(binary, directory, CONFIG, standalone=True)) as cluster:
        cluster.add()
        settings = ("write.caching=true", "flush.ms=1h", "retention.ms=-1")
        cluster.run("topic", "create", "cached", *(f"--config={setting}" for setting in settings))
        for value in ("synced", "unsynced"):
            command = [str(binary), "produce", "cached", f"--bootstrap={cluster.bootstrap}"]
            subprocess.run(command, input=f"{value}\n", text=True, check=True)
            wait_until(lambda: list(directory.rglob("@cache/*")), "the log caches its writes")
        cluster.kill(1)
    assert not any(b"unsynced" in path.read_bytes() for path in directory.rglob("*.wal"))
    return {"topics": {}, "groups": {}}


def write_cuts(binary: Path, directory: Path) -> dict[str, Any]:
    """Leaves two transfers. The bucket has the first, and the debit of the second."""
    config = f'{CONFIG}remote.url = "{directory}/bucket"\nremote.manifest_interval_ms = 500\ntopic.retention.ms = -1\n'
    config += "group.log_partitions = 1\ntransaction.log_partitions = 1\nspare_segment_bytes = 0\n"
    with Deployment(binary, directory, config=config) as sq:
        run(sq, "topic create debits --config=segment.bytes=1MiB")
        run(sq, "topic create credits")
        producer = Producer({"bootstrap.servers": sq.bootstrap, "transactional.id": "transfers"})
        producer.init_transactions(30)
        with closing(Consumer({"bootstrap.servers": sq.bootstrap, "group.id": "transfers"})) as consumer:
            group = consumer.consumer_group_metadata()
        for number in (1, 2):
            producer.begin_transaction()
            producer.produce("debits", f"-{number}")
            producer.produce("credits", f"+{number}")
            producer.send_offsets_to_transaction([TopicPartition("credits", 0, 2 * number)], group, 30)
            producer.commit_transaction(30)
            if number == 1:
                run(sq, "backup")
        run(sq, "produce debits", ("x" * 1000 + "\n") * 1200)

        def has_debit() -> bool:
            return int(run(sq, "restore --list --topic debits --limit 1").splitlines()[-1].split()[5]) > 2

        wait_until(has_debit, "a manifest lists the second debit")
    return {"topics": {}, "groups": {}}


def write_holds(binary: Path, standalone: bool, directory: Path) -> dict[str, Any]:
    """Leaves holds, dead letters, and records that are only in `journals/`. A cluster adds a pin and staged replicas."""
    (directory / "secret").write_text("the secret of the fixture")
    (directory / "journals").mkdir()
    config = f'{CONFIG}{AUTHORIZATION}group.log_partitions = 1\njournal.max_bytes = "16MiB"\n'
    config += "" if standalone else f'cluster.secret_file = "{directory}/secret"\n'
    partitions = 32
    with closing(Cluster(binary, directory, config, standalone=standalone)) as cluster:
        for broker in (1,) if standalone else (1, 2, 3):
            cluster.variables["SQ_JOURNAL_DIR"] = str(directory / "journals" / cluster.data_dir(broker).name)
            cluster.add()
        workload = Workload(cluster)
        if not standalone:
            cluster.wait_healthy()
            workload.create("pinned", brokers=(1, 3, 2))
            workload.fill("pinned", 8)
        workload.create("rolled")
        workload.fill("rolled", 8)
        workload.create("idempotent")
        workload.write_idempotent()
        workload.write_user_and_acl()
        hold_records(cluster)
        workload.consumers.append(share_records(cluster, DEAD_LETTERS))
        workload.write_journaled(*map(cluster.data_dir, cluster.live))
        workload.create("staged", partitions)
        # Only a burst of new replicas is staged.
        with ThreadPoolExecutor(partitions) as pool:
            list(pool.map(lambda index: workload.append("staged", index), range(partitions)))
        peers = [] if standalone else list(map(cluster.peer_address, cluster.live))
    if peers and all(len(list(directory.glob(f"*/@segments/*-{n}-*"))) >= len(peers) for n in range(partitions)):
        raise CheckFailed("no replica is staged")
    others = ["trimmed", "reused", "after", "old", "g", "t", "dlq.t", "q"]
    return {"topics": workload.topics, "groups": {}, "peers": peers, "features": others}


def write_fixture(binary: Path, version: int, kind: str, directory: Path) -> None:
    if kind == "four-brokers":
        expected = write_four_brokers(binary, directory)
    elif kind == "state":
        expected = write_state(binary, directory)
    elif kind == "mirror":
        expected = write_mirror(binary, directory)
    elif kind == "share":
        expected = write_share_group(binary, directory)
    elif kind == "dead-letters":
        expected = write_share_group(binary, directory, DEAD_LETTERS)
    elif kind in ("holds", "holds-cluster"):
        expected = write_holds(binary, kind == "holds", directory)
    elif kind == "overrides":
        expected = write_overrides(binary, directory)
    elif kind == "journal":
        expected = write_journal(binary, directory)
    elif kind == "staging":
        expected = write_staging(binary, directory)
    elif kind == "reassignment":
        expected = write_reassignment(binary, directory)
    elif kind in ("undo", "notes"):
        expected = write_undo(binary, directory, kind == "notes")
    elif kind == "swap":
        expected = write_swap(binary, directory)
    elif kind == "cached":
        expected = write_cached(binary, directory)
    elif kind == "ring":
        expected = write_ring(binary, directory)
    elif kind == "cuts":
        expected = write_cuts(binary, directory)
    elif kind == "tiered":
        expected = write_tiered(binary, directory)
    elif kind in ("backup", "backup-cluster", "features", "features-cluster"):
        expected = write_with_bucket(binary, kind, directory)
    else:
        expected = write_one_broker(binary, version, kind, directory)
    expected["written_at_ms"] = time.time_ns() // 1_000_000
    (directory / "expected.json").write_text(json.dumps(expected, indent=1))
    # Mode "x": a committed fixture is never overwritten.
    with tarfile.open(HERE.parent / "fixtures" / f"v{version}-{kind}.tar.gz", "x:gz", format=tarfile.GNU_FORMAT) as tar:
        for path in sorted(directory.iterdir()):
            if path.is_dir() or path.name == "expected.json":
                tar.add(path, path.name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sq", type=Path, required=True, help="binary that writes the fixtures")
    parser.add_argument("--version", type=int, required=True, help="directory version that the binary writes")
    parser.add_argument("kinds", nargs="+", choices=KINDS)
    options = parser.parse_args()
    for kind in options.kinds:
        with tempfile.TemporaryDirectory() as directory:
            write_fixture(options.sq, options.version, kind, Path(directory))


if __name__ == "__main__":
    main()
