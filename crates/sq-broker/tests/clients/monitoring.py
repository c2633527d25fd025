"""Tests the HTTP port with Prometheus and headless Chromium. `bash .ci/run monitoring_tools` installs both."""

import base64
import json
import os
import re
import socket
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from confluent_kafka import AcknowledgeType, Consumer, Producer, ShareConsumer, TopicPartition
from playwright.sync_api import expect

import browsing
import decoding
import freshness
import logins
import ranking
from suite import releases
from suite.checks import TIMEOUT, wait_until
from suite.clients import ROOT
from suite.cluster import Cluster
from suite.deployment import Deployment
from suite.jobs import argument_parser, run_jobs
from suite.manual import code_blocks
from suite.racks import three_racks
from suite.secured import ADMIN, Secured
from suite.web import (
    HTTP,
    MARKUP,
    RULES,
    Http,
    bearer,
    browser,
    commit,
    consoles,
    follow,
    log_in,
    prometheus,
    query,
    run,
    tile,
)

MANUAL = (ROOT / "sq/docs/monitoring.md").read_text()
METRICS = (ROOT / "sq/docs/metrics.md").read_text()
DASHBOARD = (ROOT / "sq/deploy/grafana/sq.json").read_text()
SMALL_SEGMENTS = "[topic]\nsegment.bytes = 19500\n"


def produce(bootstrap: str, topic: str, records: int, size: int = 1000) -> None:
    """Sends one record per request to partition 0."""
    settings = {"linger.ms": 0, "message.max.bytes": 10 << 20, "enable.idempotence": True, "log_level": 0}
    producer = Producer({"bootstrap.servers": bootstrap} | settings)
    for _ in range(records):
        producer.produce(topic, bytes(size), partition=0)
        assert producer.flush(TIMEOUT) == 0


def is_positive(http: Http, metric: str) -> bool:
    return http.metrics()[metric] > 0


def traffic(http: Http, counter: str) -> dict[str, float]:
    """The values of a counter by topic."""
    samples = re.findall(rf'(?m)^sq_topic_{counter}_total{{topic="(.*)"}} (\d+)$', http.body("/metrics"))
    return {topic: float(value) for topic, value in samples}


def add_mirror(broker: Deployment, directory: Path) -> None:
    """Leaves a paused mirror without topics."""
    directory.mkdir()
    with Deployment(broker.sq, directory) as source:
        (directory / "client.properties").write_text(f"bootstrap.servers={source.bootstrap}\n")
        flag = f"--bootstrap={broker.bootstrap}"
        run(broker.sq, "mirror", "create", "old", f"--source-config={directory}/client.properties", flag)
        run(broker.sq, "mirror", "pause", "old", flag)


def start_worker(sq: Path, bootstrap: str, group: str) -> ShareConsumer:
    """Of five records, the worker exhausts the first, accepts the second, rejects the third and holds the others."""
    settings = ("share.auto.offset.reset=earliest", "share.delivery.count.limit=2", "share.record.lock.duration.ms=1h")
    run(sq, "config", "set", *settings, f"--group={group}", f"--bootstrap={bootstrap}")
    produce_jobs = partial(subprocess.run, [sq, "produce", "jobs", f"--bootstrap={bootstrap}"], check=True)
    produce_jobs(input=b"a\nb\nc\n")
    worker = ShareConsumer(
        {"bootstrap.servers": bootstrap, "group.id": group, "share.acknowledgement.mode": "explicit"}
    )
    worker.subscribe(["jobs"])
    release = AcknowledgeType.RELEASE
    for verdicts in ([release, AcknowledgeType.ACCEPT, AcknowledgeType.REJECT], [release]):
        for message, verdict in zip(worker.poll(TIMEOUT), verdicts, strict=True):
            worker.acknowledge(message, verdict)
        assert not any(worker.commit_sync().values())
    produce_jobs(input=b"d\ne\n")
    assert len(worker.poll(TIMEOUT)) == 2
    return worker


def test_alerts(_sq: Path, _directory: Path) -> None:
    run("promtool", "check", "config", RULES / "prometheus.yml")
    run("promtool", "test", "rules", RULES / "alerts_test.yml", RULES / "alerts_week_test.yml")


def oauth_metrics(sq: Path, directory: Path) -> set[str]:
    """Only a broker with logins takes an issuer, and its scrapes need a login."""
    directory.mkdir()
    config = '[security]\nbootstrap_password = "monitoring"\n'
    config += f'oauth = {{ issuer = "i", audience = "a", jwks_file = "{directory}/missing" }}\n'
    broker = Cluster(sq, directory, config, standalone=True, flags=(HTTP,), listeners=("SASL_PLAINTEXT",))
    with closing(broker):
        broker.start(1)
        [http] = consoles(directory / "sq.out")
        http.headers = {"Authorization": f"Basic {base64.b64encode(b'admin:monitoring').decode()}"}
        wait_until(lambda: http.metrics().get("sq_oauth_keys_failing") == 1, "the missing keys are exported")
        return {name for name in http.metrics() if name.startswith("sq_oauth_")}


def test_prometheus(sq: Path, directory: Path) -> None:
    config = "retention_check_interval_ms = 200\n" + SMALL_SEGMENTS + '[roll]\nmode = "reactive"\n'
    with Deployment(sq, directory, config=config, flags=(HTTP,)) as broker:
        [http] = consoles(directory / "sq.out")
        add_mirror(broker, directory / "source")
        produce(broker.bootstrap, "orders", 40)
        produce(broker.bootstrap, "orders", 1, size=2 << 20)
        commit({"bootstrap.servers": broker.bootstrap}, MARKUP, orders=15)
        run(broker.sq, "quota", "set", "--client-id=sq", "consumer_byte_rate=900", f"--bootstrap={broker.bootstrap}")
        run(broker.sq, "consume", "orders", "-n1", f"--bootstrap={broker.bootstrap}")
        # Only an address with a connection has a series.
        idle = socket.create_connection(("127.0.0.1", broker.port))
        # ApiVersions v3, from version 1.0 of the library `lib`.
        idle.sendall(b"\0\0\0\x14\0\x12\0\3\0\0\0\1\0\0\0\4lib\x041.0\0")
        software = 'sq_client_software_connections{name="lib",version="1.0"}'
        wait_until(lambda: http.metrics().get(software) == 1, "the connection is counted")
        assert (http.body("/healthz"), http.body("/readyz"), http.get("/other")[0]) == ("ok\n", "ready\n", 404)
        subprocess.run(["promtool", "check", "metrics"], input=http.body("/metrics").encode(), check=True)
        exported = set(re.findall(r"(?m)^sq_\w+", http.body("/metrics")))
        # test_share_group checks these.
        exported |= set(re.findall(r"sq_share_\w+", METRICS))
        # certificates.py checks these.
        exported |= set(re.findall(r"sq_certificate_\w+", METRICS))
        exported |= oauth_metrics(sq, directory / "oauth")
        # The end of this test checks these.
        exported |= {"sq_sudden_expiry_bytes", "sq_group_last_missed_seconds"}
        # Only a group that is not behind, or that gains, has it.
        exported.add("sq_group_catch_up_seconds")
        families = {re.sub("_(bucket|sum|count)$", "", name) for name in exported}
        documented = set(re.findall(r"`(sq_\w+)`", METRICS))
        assert families == documented, families ^ documented
        assert set(re.findall(r"sq_\w+", (RULES / "alerts.yml").read_text())) <= exported
        assert set(re.findall(r"sq_\w+", MANUAL + DASHBOARD)) <= exported | families
        idle.close()
        expected = {
            "sq_produced_records_total": 40,
            'sq_request_duration_seconds_count{api="Produce"} - sq_requests_total': 0,
            'sum(sq_requests_total{api="Produce"}) - sum(sq_produce_errors_total)': 40,
            'sq_produce_errors_total{error="MessageTooLarge"}': 1,
            f'sq_group_lag_records{{topic="orders", group={json.dumps(MARKUP)}}}': 25,
            'sq_group_lag_cause{cause="no-members"} + on (group) sq_group_missed_records': 1,
            "sq_group_lag_seconds >= bool 0": 1,
            'sq_groups_by_state{type="classic", state="Empty"} + on (instance) sq_group_rebalances_total': 1,
            'sq_request_errors_total{api="Produce", error="MessageTooLarge"}': 1,
            "process_cpu_seconds_total > bool 0": 1,
            "(process_resident_memory_bytes > 1e6) < bool process_virtual_memory_bytes": 1,
            "(process_open_fds > 3) < bool process_max_fds": 1,
            "abs(time() - process_start_time_seconds - sq_uptime_seconds) < bool 60": 1,
            'sq_rolls_total{trigger="size"}': 2,
            "sq_roll_stall_seconds_count": 2,
            "sq_disk_sync_seconds_count > bool 40": 1,
            "sq_topic_size_bytes > bool 40000": 1,
            "sq_connections + sq_disk_errors_total + sq_offline_partitions + sq_under_replicated_partitions": 0,
            "sq_raft_is_leader": 1,
            "(sq_metadata_bytes > 100) < bool sq_metadata_capacity_bytes": 1,
            'sq_mirror_paused{mirror="old"}': 1,
            'sq_client_throttled_seconds_total{client_id="sq"} > bool 0': 1,
        }
        with prometheus(directory, http) as server:
            for expression, value in expected.items():
                wait_until(partial(query, server, f"({expression}) == {value}"), f"{expression} is {value}")
            for example in re.findall(r"`(\w.*\(.*\))` \|", MANUAL):
                wait_until(partial(query, server, example), f"{example} has a result")
            charts = re.findall(r'"expr": (".*sq_topic_.*")', DASHBOARD)
            assert len(charts) == 5
            for chart in charts:
                filled = json.loads(chart).replace("$job", "sq").replace("$instance", ".*")
                wait_until(partial(query, server, filled.replace("$__rate_interval", "1m")), f"{chart} has a result")
        sudden = 'sq_sudden_expiry_bytes{topic="orders"}'
        assert sudden not in http.metrics()
        run(broker.sq, "topic", "alter", "orders", "--config=retention.ms=30", f"--bootstrap={broker.bootstrap}")
        wait_until(lambda: http.metrics().get(sudden, 0) > 40_000, "the sudden expiry is exported")

        def values(metric: str) -> list[float]:
            return [value for name, value in http.metrics().items() if name.startswith(metric)]

        wait_until(lambda: values("sq_group_missed_records") == [25], "the missed records are exported")
        assert len(values("sq_group_last_missed_seconds")) == 1 and values("sq_group_catch_up_seconds") == [0]
        run(broker.sq, "topic", "undo", "orders", "--yes", f"--bootstrap={broker.bootstrap}")
        assert sudden not in http.metrics() and values("sq_group_missed_records") == [0]
        broker.stop()


def test_limits(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, config="default_partitions = 60\nhttp.max_series = 2", flags=(HTTP,)) as broker:
        [http] = consoles(directory / "sq.out")
        produce(broker.bootstrap, "wide", 5)
        for offset in (3, 1, 2):
            commit({"bootstrap.servers": broker.bootstrap}, "\n" + "é" * 1000 + str(offset), wide=offset)
        metrics = http.metrics()
        assert [value for name, value in metrics.items() if name.startswith("sq_group_lag_records")] == [4, 3]
        assert sum(name.startswith("sq_client_requests") for name in metrics) <= 2
        assert metrics["sq_omitted_series"] == 9 and max(map(len, metrics)) < 300
        assert [len(http.api("topic", name="wide", page=page)["partitions"]) for page in (0, 1, 2**63)] == [50, 10, 10]
        assert [http.get(f"/api/partition?name=wide&partition={n}")[0] for n in (59, 60, -1)] == [200, 404, 400]


def test_topic_traffic(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, config="http.max_series = 2", flags=(HTTP,)) as broker:
        [http], bootstrap = consoles(directory / "sq.out"), f"--bootstrap={broker.bootstrap}"
        run(sq, "topic", "create", "a", "b", "jobs", bootstrap)
        produce(broker.bootstrap, "a", 5)
        produce(broker.bootstrap, "a", 1, size=2 << 20)
        assert traffic(http, "produced_records") == {"a": 5, "b": 0}
        # These are the counters of jobs, and one size unless the cached sizes lack a topic.
        assert http.metrics()["sq_omitted_series"] in {4, 5}
        assert traffic(http, "produced_bytes")["a"] == http.metrics()["sq_produced_bytes_total"] > 5000
        run(sq, "consume", "a", "-n5", bootstrap)
        run(sq, "topic", "alter", "a", "--partitions=2", "--config=retention.ms=30d", bootstrap)
        assert traffic(http, "fetched_records") == {"a": 5, "b": 0}
        assert traffic(http, "fetched_bytes") == traffic(http, "produced_bytes")

        # One of the five records is delivered twice.
        with closing(start_worker(sq, broker.bootstrap, "workers")):
            assert traffic(http, "fetched_records") == {"a": 5, "jobs": 6}
            assert traffic(http, "fetched_bytes")["jobs"] > traffic(http, "produced_bytes")["jobs"]
        produce(broker.bootstrap, "b", 1, size=1)
        assert traffic(http, "produced_records") == {"a": 5, "jobs": 5}
        produce(broker.bootstrap, "b", 2)
        assert traffic(http, "produced_records") == {"a": 5, "b": 3}

        run(sq, "topic", "delete", "a", "jobs", bootstrap)
        assert traffic(http, "produced_records") == {"b": 3}
        produce(broker.bootstrap, "a", 1)
        assert traffic(http, "produced_records") == {"a": 1, "b": 3}
        run(sq, "topic", "undo", "a", "--swap", "--yes", bootstrap)
        assert traffic(http, "produced_records") == {"a": 0, "b": 3}


def test_cluster_traffic(sq: Path, directory: Path) -> None:
    with three_racks(sq, directory) as cluster:
        ports = {node: consoles(directory / f"broker-{node}.out")[0] for node in cluster.live}

        def counts(counter: str) -> dict[int, float]:
            """By broker, without those that have counted nothing."""
            return {node: count for node, http in ports.items() if (count := traffic(http, counter)["t"])}

        def leader() -> int:
            return cluster.partitions("t")[0]["leader"]

        cluster.run("topic", "create", "t", "--partitions=1")
        wait_until(lambda: all(traffic(http, "fetched_bytes") for http in ports.values()), "all have the topic")
        produce(cluster.bootstrap, "t", 10)
        first = leader()
        assert (counts("produced_records"), counts("fetched_bytes")) == ({first: 10}, {})
        follower = first % 3 + 1
        settings = {"bootstrap.servers": cluster.bootstrap, "group.id": "g", "client.rack": f"RACK{follower}"}
        with closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition("t", 0, 0)])
            assert len(consumer.consume(10, TIMEOUT)) == 10
        assert counts("fetched_records") == {follower: 10}
        assert counts("fetched_bytes") == {follower: counts("produced_bytes")[first]}
        ports[4] = consoles(directory / f"broker-{cluster.add()}.out")[0]
        cluster.wait_healthy()
        cluster.run("cluster", "drain", first, "--no-wait")
        wait_until(lambda: leader() != first, "the leader moves")
        produce(cluster.bootstrap, "t", 3)
        assert counts("produced_records") == {first: 10, leader(): 3}

        cluster.run("topic", "delete", "t")
        wait_until(lambda: not any(traffic(http, "fetched_bytes") for http in ports.values()), "the series end")
        cluster.run("topic", "undo", "t", "--yes")
        wait_until(lambda: all(traffic(http, "fetched_bytes") for http in ports.values()), "the topic is back")
        assert counts("produced_records") == counts("fetched_records") == {}


def test_damage(sq: Path, directory: Path) -> None:
    def check(metric: str, *flags: str) -> None:
        home = directory / metric
        home.mkdir()
        with Deployment(sq, home, config="scrub.pause_ms = 200\n" + SMALL_SEGMENTS, flags=(HTTP, *flags)) as broker:
            [http] = consoles(home / "sq.out")
            value = b"the record to damage"
            subprocess.run([sq, "produce", "orders", "--bootstrap", broker.bootstrap], input=value, check=True)
            produce(broker.bootstrap, "orders", 40)
            assert http.metrics()[metric] == 0
            broker.stop()
            [path] = (path for path in broker.data_dir.rglob("*.wal") if value in path.read_bytes())
            path.write_bytes(path.read_bytes().replace(value, value.upper()))
            broker.start()
            [http] = consoles(home / "sq.out")
            wait_until(lambda: http.metrics()[metric] == 1, f"{metric} reports the damage")

    check("sq_scrub_damage_total")
    check("sq_damaged_replicas", "--bootstrap-cluster")


def test_compaction(sq: Path, directory: Path) -> None:
    config = "compaction.check_interval_ms = 50\n" + SMALL_SEGMENTS
    with Deployment(sq, directory, config=config, flags=(HTTP,)) as broker:
        for topic in ("prices", "damaged"):
            for price in range(40):
                line = f"key:{topic} at {price};".ljust(1000).encode()
                subprocess.run([sq, "produce", topic, "-K:", "--bootstrap", broker.bootstrap], input=line, check=True)
        broker.stop()
        value = b"damaged at 3;"
        [path] = (path for path in (broker.data_dir / "damaged").rglob("*.wal") if value in path.read_bytes())
        path.write_bytes(path.read_bytes().replace(value, value.upper()))
        broker.start()
        [http] = consoles(directory / "sq.out")
        compact_now = ("--config=cleanup.policy=compact", "--config=undo.window.ms=0", "--yes")
        for topic in ("prices", "damaged"):
            run(sq, "topic", "alter", topic, *compact_now, "--bootstrap", broker.bootstrap)
        for name in ("passes_total", "failures_total", "read_bytes_total", "written_bytes_total", "backlog_bytes"):
            wait_until(partial(is_positive, http, f"sq_compaction_{name}"), f"{name} is positive")
        assert http.metrics()["sq_compaction_failing_partitions"] == 1
        with browser(http.url) as page:
            expect(page.get_by_role("row", name="damaged")).to_contain_text("Compaction failing")
            follow(page, "damaged")
            follow(page, "Partition 0")
            expect(page.locator("section:has(h2:text-is('Compaction')) .bad")).to_contain_text("damage")
            follow(page, "Topics")
            follow(page, "prices")
            follow(page, "Partition 0")
            expect(page.locator(".segment.archived")).to_have_count(1)
            expect(tile(page, "Start offset")).to_have_text("0")


def test_open_transaction(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, nodes=3, flags=(HTTP,)) as cluster:
        ports = consoles(directory / "sq.out")
        transaction, bootstrap = (sq, "transaction"), f"--bootstrap={cluster.bootstrap}"

        def total(name: str) -> float:
            return sum(http.metrics()[name] for http in ports)

        run(sq, "topic", "create", "prices", "--config=cleanup.policy=compact", bootstrap)
        producer = Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": MARKUP, "log_level": 0})
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        producer.produce("prices", key="key", value="value")
        assert producer.flush(TIMEOUT) == 0
        wait_until(lambda: total("sq_transaction_oldest_open_seconds") > 0, "the transaction ages")
        assert total("sq_transactions_open") == 1
        [row] = json.loads(run(*transaction, "describe", "--topic=prices", "--json", bootstrap))
        assert (row["transaction"], row["transactional_id"]) == ("open", MARKUP)
        run(*transaction, "abort", MARKUP, bootstrap)
        assert total("sq_transactions_open") == total("sq_transaction_oldest_open_seconds") == 0
        wait_until(
            lambda: all(http.api("topics")[0]["compaction"]["backlog_bytes"] == 0 for http in ports),
            "every broker shows the leader's backlog",
        )
        cluster.stop()


def test_console(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker, browser(consoles(directory / "sq.out")[0].url) as page:
        expect(page.get_by_text("No topics yet")).to_be_visible()
        produce(broker.bootstrap, "orders", 7)
        expect(tile(page, "Topics")).to_have_text("1")
        for protocol in ("classic", "consumer"):
            settings, group = {"bootstrap.servers": broker.bootstrap, "client.id": MARKUP}, MARKUP + protocol
            commit(settings, group, orders=3)
            with closing(Consumer(settings | {"group.id": group, "group.protocol": protocol})) as consumer:
                consumer.subscribe(["orders"])
                follow(page, "Groups")
                page.get_by_label("Filter by id").press_sequentially(protocol.upper())
                expect(page.locator("tbody tr")).to_have_count(1)
                follow(page, group)
                expect(page.locator("main h1")).to_contain_text(group)
                expect(page.get_by_role("cell", name=MARKUP, exact=True)).to_be_visible()
                expect(tile(page, "Lag")).to_have_text("4")
                expect(page.get_by_role("row", name="orders / 0").get_by_title(MARKUP)).to_be_visible()
                expect(page.locator("main img")).to_have_count(0)
        follow(page, "orders / 0")
        page.set_viewport_size({"width": 360, "height": 700})
        expect(tile(page, "End offset")).to_have_text("7")
        assert page.evaluate("document.documentElement.scrollWidth") == 360
        follow(page, "Undo")
        expect(page.get_by_text("Nothing is held.")).to_be_visible()
        run(sq, "topic", "trim", "orders", "--before-offset=2", "--yes", f"--bootstrap={broker.bootstrap}")
        expect(page.get_by_role("row", name="orders")).to_contain_text("Records")
        run(sq, "topic", "delete", "orders", f"--bootstrap={broker.bootstrap}")
        expect(page.get_by_role("row", name="orders")).to_contain_text("topic deleted")
        assert page.evaluate("document.documentElement.scrollWidth") == 360
        broker.stop()
        expect(page.get_by_role("status")).to_contain_text("Cannot refresh")


def test_write_caching(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, flags=(HTTP,)) as broker, browser(consoles(directory / "sq.out")[0].url) as page:
        bootstrap = f"--bootstrap={broker.bootstrap}"
        run(sq, "topic", "create", "orders", bootstrap)
        run(sq, "topic", "create", "clicks", "--config=write.caching=true", bootstrap)
        assert "write.caching" in run(sq, "topic", "describe", "clicks", bootstrap)
        follow(page, "Topics")
        expect(page.get_by_role("row", name="clicks")).to_contain_text("Write caching")
        expect(page.get_by_role("row", name="orders")).not_to_contain_text("Write caching")
        follow(page, "clicks")
        expect(tile(page, "Write caching")).to_have_text("On")
        for flush_ms, is_overruled in ((5000, False), (0, True)):
            run(sq, "topic", "alter", "clicks", f"--config=flush.ms={flush_ms}", bootstrap)
            described = subprocess.run([sq, "topic", "describe", "clicks", bootstrap], capture_output=True, check=True)
            assert (b"write.caching has no effect" in described.stderr) == is_overruled
        broker.stop()


def test_clients(sq: Path, directory: Path) -> None:
    with three_racks(sq, directory) as cluster, browser(consoles(directory / "broker-1.out")[0].url) as page:
        cluster.run("quota", "set", f"--client-id={MARKUP}", "producer_byte_rate=1KiB")
        cluster.run("config", "set", "log.retention.ms=30d")
        cluster.run("config", "set", "log.retention.ms=40d", "--broker=2")
        producer = Producer({"bootstrap.servers": cluster.bootstrap, "client.id": MARKUP, "log_level": 0})
        producer.produce("orders", bytes(100_000))
        assert producer.flush(TIMEOUT) == 0
        follow(page, "Clients")
        expect(tile(page, "Throttled")).to_have_text("1")
        expect(page.locator("tbody tr").first).to_contain_text(f"ANONYMOUS{MARKUP}Throttled")
        follow(page, "Quotas")
        # The last page's rows stay until this one has loaded, and several matches would fail at once.
        expect(page.locator("tbody tr")).to_have_count(1)
        expect(page.locator("tbody tr")).to_contain_text("1 KiB/s")
        expect(page.locator("main img")).to_have_count(0)
        follow(page, "Configuration")
        retention = page.get_by_role("row", name=re.compile(r"^log\.retention\.ms"))
        expect(retention).to_contain_text("(30 d)Cluster, at run time")
        follow(page, "2")
        expect(retention).to_contain_text("(40 d)Broker, at run time")


def test_share_group(sq: Path, directory: Path) -> None:
    with three_racks(sq, directory) as cluster, closing(start_worker(sq, cluster.bootstrap, MARKUP)):
        ports = [consoles(directory / f"broker-{broker}.out")[0] for broker in sorted(cluster.live)]
        metrics = [(name, value) for http in ports for name, value in http.metrics().items()]
        totals = Counter[str]()
        for name, value in metrics:
            if match := re.match(r'(sq_share_\w+)(?:.*outcome="(\w+)")?', name):
                totals[match[2] or match[1]] += int(value)
        exported = {name.partition("{")[0] for name, _ in metrics if name.startswith("sq_share_")}
        assert exported == set(re.findall(r"`(sq_share_\w+)`", METRICS))
        expected = {"sq_share_backlog_records": 2, "sq_share_in_flight_records": 2, "sq_share_redeliveries_total": 1}
        expected |= {"accepted": 1, "rejected": 1, "exhausted": 1, "deleted": 0, "sq_share_partitions": 1}
        assert {name: totals[name] for name in expected} == expected, totals
        with browser(ports[0].url) as page:
            follow(page, "Groups")
            follow(page, MARKUP)
            for name, text in {"Backlog": "2", "In flight": "2", "Redeliveries": "1"}.items():
                expect(tile(page, name)).to_have_text(text)
            expect(page.locator("table", has_text="Given up at").locator("tbody tr")).to_contain_text("jobs / 000")
            expect(page.locator("main img")).to_have_count(0)


def test_demo(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, nodes=4, flags=("--demo", HTTP)) as cluster:
        ports = consoles(directory / "sq.out")
        partition = partial(ports[0].api, "partition", name="sq-demo")
        wait_until(lambda: len({frozenset(s["replicas"]) for s in partition()["segments"]}) > 1, "a roll moves")
        follower = ports[partition()["leader"] % 4]
        with browser(follower.url) as page:
            expect(tile(page, "Brokers online")).to_have_text("4 of 4")
            # The demo's group has the same name.
            page.get_by_role("row").get_by_role("link", name="sq-demo", exact=True).click()
            follow(page, "Partition 0")
            expect(page.locator(".segment.active rect")).to_have_count(3)
            expect(tile(page, "End offset")).not_to_have_text(tile(page, "End offset").inner_text())
            page.locator("td a").first.click()
            expect(page.get_by_text("Around the roll")).to_be_visible()
            for selector in (".latency", ".mark.soft-mark", ".mark.ready", ".mark.switch", ".mark.seal"):
                expect(page.locator(selector).first).to_be_attached()
        wait_until(lambda: follower.api("groups"), "the demo commits offsets")
        cluster.stop()


def test_balancing(sq: Path, directory: Path) -> None:
    config = 'http.listen = "127.0.0.1:0"\ncluster.repair_bytes_per_second = 16384\n'
    with closing(Cluster(sq, directory, config)) as cluster:
        ports = {node: consoles(directory / f"broker-{cluster.add()}.out")[0] for node in (1, 2, 3)}
        cluster.wait_healthy()
        bootstrap = f"--bootstrap=127.0.0.1:{cluster.ports[1]}"
        run(sq, "topic", "create", "orders", "--replication-factor=1", bootstrap)
        produce(cluster.bootstrap, "orders", 4, size=900_000)
        holder = ports[1].api("partition", name="orders")["leader"]
        with browser(ports[1].url) as page:
            moves = page.locator("section:has(h2:text-is('Moving segments'))")
            expect(page.get_by_role("row", name=f"Broker {holder}").first).to_contain_text(re.compile(r"MiB.*B/s"))
            expect(moves).to_contain_text("Balancing on")
            assert run(sq, "cluster", "balance", "pause", bootstrap) == "balancing is paused\n"
            expect(moves).to_contain_text("Balancing paused")
            # The copy is slow enough to outlast the test.
            run(sq, "cluster", "drain", holder, "--no-wait", bootstrap)
            expect(moves.get_by_role("row", name="orders / 0")).to_contain_text(re.compile(f"Broker {holder}.*Drain"))
        [move] = json.loads(run(sq, "cluster", "balance", "--json", bootstrap))["moves"]
        assert (move["topic"], move["from"], move["reason"]) == ("orders", holder, "drain")


def test_cluster(sq: Path, directory: Path) -> None:
    with closing(Cluster(sq, directory, 'http.listen = "127.0.0.1:0"\n' + SMALL_SEGMENTS)) as cluster:
        ports = {node: consoles(directory / f"broker-{cluster.add()}.out")[0] for node in (1, 2, 3)}
        cluster.wait_healthy()
        produce(cluster.bootstrap, "orders", 40)
        for offset in range(6):
            commit({"bootstrap.servers": cluster.bootstrap}, f"group-{offset}", orders=offset)
        lags = [40, 39, 38, 37, 36, 35]

        def shows_everything(http: Http) -> bool:
            timeline = http.api("partition", name="orders")["timeline"]
            has_timeline = timeline and timeline["offsets"] == [0, 40] and timeline["rolls"] and timeline["latency"]
            return has_timeline and [group["lag"] for group in http.api("groups")] == lags

        def total(prefix: str) -> float:
            samples = (sample for node in cluster.live for sample in ports[node].metrics().items())
            return sum(value for name, value in samples if name.startswith(prefix))

        wait_until(lambda: all(map(shows_everything, ports.values())), "every broker shows rolls and lag")
        wait_until(lambda: total("sq_group_lag_records") == sum(lags), "each lag is exported once")
        wait_until(lambda: total("sq_under_") == 0 and total("sq_raft_is_leader") == 1, "metrics are healthy")
        cluster.kill(3)
        wait_until(lambda: total("sq_under_replicated_partitions") == total("sq_leader_") > 0, "replicas are missed")
        wait_until(lambda: total("sq_under_replicated_segments") >= 2, "sealed replicas are missed")
        cluster.kill(2)
        wait_until(lambda: ports[1].get("/readyz") == (503, "no controller is reachable\n"), "it is not ready")
        assert total("sq_raft_has_leader") == 0 and total("sq_offline_partitions") > 0
        assert ports[1].body("/healthz") == "ok\n" and ports[1].api("overview")["health"] == {"offline": 1}


def test_stuck_consumer(sq: Path, directory: Path) -> None:
    """The partitions have different leaders, so a coordinator must ask other brokers."""
    with closing(Cluster(sq, directory, 'http.listen = "127.0.0.1:0"')) as cluster, ExitStack() as consumers:
        ports = [consoles(directory / f"broker-{cluster.add()}.out")[0] for _ in range(3)]
        cluster.wait_healthy()
        cluster.run("topic", "create", "orders", "--partitions=3")
        for partition, records in enumerate((7, 500, 0)):
            command = [str(sq), "produce", "orders", f"--partition={partition}", f"--bootstrap={cluster.bootstrap}"]
            subprocess.run(command, input=b"x\n" * records, check=True)
        groups, settings = ("classic", "consumer"), {"bootstrap.servers": cluster.bootstrap}
        for group in groups:
            commit(settings, group, orders=7)
            own = {"group.id": group, "group.protocol": group, "auto.offset.reset": "earliest"}
            consumer = Consumer(settings | own | {"enable.auto.commit": False})
            consumers.enter_context(closing(consumer)).subscribe(["orders"])

        def shows(http: Http, group: str, has_owner: bool) -> bool:
            rows = [(row["lag"], bool(row["owner"])) for row in http.api("group", name=group)["offsets"]]
            return rows == [(lag, has_owner) for lag in (0, 500, 0)]

        def exported(metric: str) -> list[float]:
            return [value for http in ports for name, value in http.metrics().items() if name.startswith(metric)]

        for has_owner in (True, False):
            for group in groups:
                for http in ports:
                    wait_until(partial(shows, http, group, has_owner), f"the console shows the backlog of {group}")
                described = json.loads(cluster.run("group", "describe", group, "--json"))
                assert described["lag"] == 500 and bool(described["partitions"][1]["member"]) == has_owner
            assert [row["lag"] for row in json.loads(cluster.run("group", "list", "--json"))] == [500, 500]
            wait_until(
                lambda: exported("sq_group_lag_records") == exported("sq_group_unc") == [500, 500], "it is exported"
            )
            consumers.close()
        for group in groups:
            cluster.run("group", "reset", group, "--topic=orders", "--partition=1", "--to-latest")
        wait_until(lambda: exported("sq_group_uncommitted") == [0, 0], "a commit clears the backlog")


def check_browser_login(secured: Secured, anonymous: Http) -> None:
    with browser(anonymous.url) as page:
        log_in(page, "checkout", "wrong")
        expect(page.get_by_role("alert")).to_contain_text("Wrong")
        log_in(page, "checkout", "pä:ss")
        expect(tile(page, "Topics")).to_have_text("1")
        anonymous.headers = bearer(page)
        assert anonymous.get("/api/topics")[0] == 200
        page.get_by_role("button", name="Log out").click()
        log_in(page, "checkout", "pä:ss")
        expect(tile(page, "Topics")).to_have_text("1")
        wait_until(lambda: anonymous.get("/api/topics")[0] == 401, "the first token is revoked")
        follow(page, "Security")
        expect(page.get_by_role("row", name="prometheus")).to_contain_text("iterations")
        page.get_by_role("row", name="prometheus").get_by_role("link").click()
        expect(page.locator("tbody td:nth-child(4)")).to_have_text(["Topic", "Group", "Cluster"])
        page.goto(f"{anonymous.url}/#/records?name=open")
        expect(page.get_by_text("Records require Read on the topic.")).to_be_visible()
        secured.shell(f"sq acl add --allow-principal User:checkout --operation read --topic open {ADMIN}")
        page.get_by_role("button", name="Search").click()
        expect(browsing.column(page, "Value")).to_have_text(list("54321"))
        secured.shell(f"sq user delete checkout {ADMIN}")
        expect(page.get_by_label("Password")).to_be_visible()
        expect(page.locator("main")).to_be_empty()


def test_login(sq: Path, directory: Path) -> None:
    with Secured(sq, directory) as secured:
        secured.start(flags=f"{HTTP} --set http.tls=true")
        url = consoles(directory / "sq.out")[0].url
        passwords = ("", "checkout:x", "checkout:pä:ss")
        anonymous, wrong, checkout = (Http(url, login, directory / "ca.pem") for login in passwords)
        commands, scrape_config, *_ = code_blocks("production.md", "8. Monitor")
        job_settings = scrape_config[scrape_config.index("    scheme:") :]
        allow = "sq acl add --allow-principal User:checkout --operation describe"
        secured.shell(f"""sq() {{ command sq "$@" {ADMIN}; }}
            echo pä:ss > checkout.password
            sq user add checkout --password-file checkout.password
            {allow} --topic open --group open --transactional-id open
            seq 5 | sq produce open
            seq 9 | sq produce secret
            {commands}""")
        for group in ("open", "secret"):
            commit(secured.login(), group, open=1, secret=1)
        for name in ("open", "secret"):
            producer = Producer(secured.login() | {"transactional.id": name, "log_level": 0})
            producer.init_transactions(TIMEOUT)
            producer.begin_transaction()
            browsing.send(producer, "secret", {"value": "pending"})
        assert anonymous.get("/healthz")[0] == anonymous.get("/readyz")[0] == 200
        named = ("topic", "partition", "group", "records", "consumers", "settings")
        for view in ("overview", "topics", "groups", "transactions", "undo", "users", "acls", *named):
            assert anonymous.get(f"/api/{view}?name=open")[0] == 401
            assert "secret" not in checkout.body(f"/api/{view}?name=open")
        for view in (*named, "search"):
            assert checkout.get(f"/api/{view}?name=secret") == checkout.get(f"/api/{view}?name=missing")
        for params in ("", "&value=1", "&export=0&last=0"):
            assert [http.get(f"/api/search?name=open{params}")[0] for http in (anonymous, checkout)] == [401, 403]
        assert [checkout.api(view, name="open") for view in ("settings", "users", "acls")] == [None] * 3
        assert [(row["id"], row["topics"]) for row in checkout.api("transactions")["rows"]] == [("open", {})]
        overview = checkout.api("overview")
        assert overview["throughput"] is None
        assert (overview["status"], overview["disks"], overview["health"]) == (None, {}, {"online": 1})
        assert [group["lag"] for group in checkout.api("groups")] == [4]
        assert [http.get("/metrics")[0] for http in (anonymous, wrong, checkout)] == [401, 401, 403]
        secured.shell(f"{allow} --cluster {ADMIN}")
        assert "secret" not in checkout.body("/metrics")
        assert traffic(checkout, "produced_records") == {"open": 5}
        assert {key for user in checkout.api("users") for key in user} == {"name", "iterations", "acls"}
        assert checkout.metrics()["sq_authentication_failures_total"] == 1
        assert 'sq_client_software_connections{name="confluent-kafka-python"' in checkout.body("/metrics")
        with prometheus(directory, anonymous, job_settings) as server:
            wait_until(lambda: query(server, "sum(sq_group_lag_records)") == [28], "Prometheus sees every group")
        check_browser_login(secured, anonymous)


def test_guards(sq: Path, directory: Path) -> None:
    with Deployment(sq, directory, config="http.browse_records = false", flags=(HTTP,)), ExitStack() as stack:
        http = consoles(directory / "sq.out")[0]
        for host, status in {"LocalHost:1": 200, "[::1]:1": 200, "127.0.0.1": 200, "localhost.example": 403}.items():
            http.headers = {"Host": host}
            assert [http.get(path)[0] for path in ("/metrics", "/api/topics", "/healthz")] == [200, status, 200]
            code, reason = http.get("/api/search?name=any")
            assert code == 403 and ("http.browse_records is false" if status == 200 else "http.hosts") in reason
        address = ("127.0.0.1", int(http.url.rsplit(":", 1)[1]))
        idle = [stack.enter_context(socket.create_connection(address, TIMEOUT)) for _ in range(64)]
        assert http.body("/healthz") == "ok\n" and idle[0].recv(1) == b""
        # The health check did not wait for the idle timeout, which closes all of them.
        idle[1].sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        assert b"200 OK" in idle[1].recv(100)


def test_startup(sq: Path, directory: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, closing(Cluster(sq, directory)) as refused:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        refused.processes[1] = refused.spawn(
            1, "serve", "--listen=127.0.0.1:0", f"--http={address}", "--log-format=json"
        )
        assert refused.processes[1].wait(TIMEOUT) == 1
        last = [json.loads(line) for line in refused.log(1).splitlines()][-1]
        assert last["level"] == "ERROR" and address in last["fields"]["message"]
    with socket.socket() as default_port:
        default_port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # If this fails, the port is taken already.
        with suppress(OSError):
            default_port.bind(("127.0.0.1", 9080))
            default_port.listen()
        with Deployment(sq, directory, nodes=2, flags=("--log-format=json",)) as cluster:
            assert [http.body("/healthz") for http in consoles(directory / "sq.out")] == ["ok\n"] * 2
            cluster.stop()
    lines = [json.loads(line) for line in (directory / "sq.log").read_text().splitlines()]
    assert {line["process"] for line in lines if line["fields"]["message"] == "stopped"} == {"broker-1", "broker-2"}


def main() -> int:
    parser = argument_parser(__doc__, jobs=2)
    parser.add_argument("--releases", type=Path, help=f"{releases.HELP}, for the tests of mixed clusters")
    options, names = parser.parse_args(), globals() | vars(browsing) | vars(decoding)
    names |= vars(freshness) | vars(logins) | vars(ranking)
    tests = {name.removeprefix("test_"): test for name, test in names.items() if name.startswith("test_")}
    if options.releases:
        tests["records_of_a_released_leader"] = partial(browsing.check_released_leader, options.releases)
    os.environ["PATH"] = f"{ROOT}/target/monitoring/usr/bin:{os.environ['PATH']}"
    return run_jobs({name: partial(test, options.sq.resolve()) for name, test in tests.items()}, options)


if __name__ == "__main__":
    sys.exit(main())
