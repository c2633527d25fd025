#!/usr/bin/env python3
"""Reassigns partitions as Kafka's tool, Terraform and topicctl do. See README.md."""

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

from confluent_kafka.admin import AdminClient, ConfigResource, ConfigSource, NewPartitions, NewTopic

from scenarios.kafka_tools import Tools
from scenarios.stage import Stage
from suite.checks import TIMEOUT, expect, wait_until
from suite.cluster import Cluster
from suite.group import SILENT
from suite.jobs import Job, argument_parser, run_jobs
from suite.reassign import ALTER, LIST, Connection
from suite.traffic import PARTITIONS, TOPIC, Traffic

Plan = dict[int, list[int]]
NODES = 4
TOOL = "reassign.ReassignPartitionsCommand"
THROTTLE = "follower.replication.throttled.rate"
# More than a segment.
RECORDS_PER_STEP = 300


class Operator:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.admin = AdminClient({"bootstrap.servers": cluster.bootstrap, "logger": SILENT})

    def create(self, topic: str, plan: Plan) -> None:
        new = NewTopic(topic, len(plan), replica_assignment=list(plan.values()))
        self.admin.create_topics([new])[topic].result(TIMEOUT)

    def replicas(self, topic: str) -> Plan:
        """Only of the partitions whose ISR has the same members."""
        found = self.admin.list_topics(topic, TIMEOUT).topics[topic].partitions
        return {index: each.replicas for index, each in found.items() if set(each.replicas) == set(each.isrs)}

    def wait_listed(self, topic: str, plan: Plan) -> None:
        wait_until(lambda: self.replicas(topic) == plan, f"{topic} is listed on {plan}")

    def check_stored(self, topic: str, plan: Plan) -> None:
        """Whenever a tool sees the end, every segment must be on the target."""
        # The listing brings that broker's metadata up to date.
        with Connection(self.cluster.ports[max(self.cluster.live)]) as connection:
            for each in connection.ongoing(topic, list(plan)).values():
                expect(each.adding + each.removing, [], "the brokers that are being added or removed")
            for partition in self.cluster.partitions(topic):
                for segment in partition["segments"]:
                    expect(segment["replicas"], sorted(plan[partition["partition"]]), f"the replicas of {segment}")
            # If only older segments had to move, Metadata shows their arrival before the controller commits the end.
            wait_until(lambda: not connection.ongoing(topic, list(plan)), "no reassignment is listed")

    def own_settings(self, topic: str) -> dict[str, str]:
        resource = ConfigResource("topic", topic)
        entries = self.admin.describe_configs([resource])[resource].result(TIMEOUT).values()
        return {each.name: each.value for each in entries if each.source == ConfigSource.DYNAMIC_TOPIC_CONFIG.value}


def plan_flag(directory: Path, topic: str, plan: Plan) -> str:
    partitions = [{"topic": topic, "partition": index, "replicas": brokers} for index, brokers in plan.items()]
    path = directory / f"{topic}.json"
    path.write_text(json.dumps({"version": 1, "partitions": partitions}))
    return f"--reassignment-json-file {path}"


def kafka_tool(stage: Stage, operator: Operator, traffic: Traffic) -> None:
    cluster, tools = operator.cluster, Tools(stage)
    before, values = {0: [2, 1]}, [f"{number:01000}" for number in range(2000)]
    operator.create("idle", before)
    producer = stage.producer({"batch.size": 1000})
    for value in values:
        producer.produce("idle", value)
    expect(producer.flush(TIMEOUT), 0, "the records that are not written")

    flag = plan_flag(stage.directory, "idle", {0: [4, 2]})
    # The copy would take half an hour.
    tools.run(TOOL, f"--execute --throttle 1024 {flag}")
    expect(THROTTLE in cluster.run("config", "list"), True, "whether a throttle is set")
    tools.check(TOOL, "--list", r"^idle-0: (.*)", ["replicas: 4,2,1. adding: 4. removing: 1."])
    tools.check(TOOL, f"--verify {flag}", r"idle-0 is (.*)\.", ["still in progress"])
    tools.check(TOOL, f"--cancel {flag}", r"Successfully cancelled .*: (.*)", ["idle-0"])
    operator.wait_listed("idle", before)
    operator.check_stored("idle", before)
    expect(cluster.run("consume", "idle").split(), values, "the records after the cancellation")

    plan = {0: [4, 3, 2], 1: [2, 4, 3], 2: [3, 2, 4]}
    flag = plan_flag(stage.directory, TOPIC, plan)
    tools.run(TOOL, f"--execute --throttle 50000000 {flag}")
    operator.wait_listed(TOPIC, plan)
    operator.check_stored(TOPIC, plan)
    traffic.wait_progress(RECORDS_PER_STEP)
    tools.check(TOOL, f"--verify {flag}", rf"{TOPIC}-(\d) is completed", [*PARTITIONS])
    expect(THROTTLE in cluster.run("config", "list"), False, "whether a throttle is left")
    expect(cluster.run("topic", "unpin", TOPIC), f"unpinned partitions 0, 1, 2 of {TOPIC}\n", "the output")


def terraform_requests(_: Stage, operator: Operator, traffic: Traffic) -> None:
    """The steps of the Kafka provider when `replication_factor` changes."""
    cluster, settings, rng = operator.cluster, operator.own_settings(TOPIC), random.Random(1)
    with Connection(cluster.ports[cluster.wait_healthy()]) as controller:

        def is_ready() -> bool:
            return not any(each.adding or each.removing for each in controller.ongoing(TOPIC, PARTITIONS).values())

        expect({ALTER, LIST} <= controller.api_versions().keys(), True, "whether a factor changes in place")
        for factor in (4, 1, 3, 2):
            resource = ConfigResource("topic", TOPIC, set_config=settings)
            operator.admin.alter_configs([resource])[resource].result(TIMEOUT)
            plan = {}
            for index, old in operator.admin.list_topics(TOPIC, TIMEOUT).topics[TOPIC].partitions.items():
                unused = [broker for broker in cluster.live if broker not in old.replicas]
                plan[index] = (old.replicas + rng.sample(unused, len(unused)))[:factor]
            controller.reassign(TOPIC, plan)
            wait_until(is_ready, f"the factor is {factor}")
            operator.check_stored(TOPIC, plan)
            operator.wait_listed(TOPIC, plan)
            expect(operator.own_settings(TOPIC), settings, "the topic's own settings")
            traffic.wait_progress()


def topicctl_requests(_: Stage, operator: Operator, traffic: Traffic) -> None:
    """topicctl adds and moves partitions, and each time waits for its own order in Metadata."""
    plan = {0: [4, 3, 2], 1: [1, 4, 3], 2: [2, 4, 1]}
    with Connection(operator.cluster.port) as connection:
        connection.reassign(TOPIC, plan)
    operator.wait_listed(TOPIC, plan)
    operator.check_stored(TOPIC, plan)
    plan[3] = [3, 2, 1]
    operator.admin.create_partitions([NewPartitions(TOPIC, len(plan), [plan[3]])])[TOPIC].result(TIMEOUT)
    traffic.wait_progress(RECORDS_PER_STEP)
    operator.wait_listed(TOPIC, plan)


def older_segments(stage: Stage, operator: Operator, _: Traffic) -> None:
    """The active segment is on the target already, so no broker is listed as added."""
    cluster = operator.cluster
    cluster.run("config", "set", f"{THROTTLE}=1024")
    cluster.run("topic", "create", "idle", "--partitions=1", "--replication-factor=3", "--config=segment.bytes=1MiB")
    producer = stage.producer({})

    def has_left_first_brokers() -> bool:
        producer.produce("idle", bytes(300_000))
        expect(producer.flush(TIMEOUT), 0, "the records that are not written")
        first = cluster.partitions("idle")[0]["segments"][0]["replicas"]
        return sorted(operator.replicas("idle").get(0, first)) != first

    wait_until(has_left_first_brokers, "the active segment is on other brokers than the first")
    # Only a pinned partition is listed in descending order.
    plan = {0: sorted(operator.replicas("idle")[0], reverse=True)}
    with Connection(cluster.port) as connection:
        connection.reassign("idle", plan)
        removed = list(set(cluster.live) - set(plan[0]))
        expect(connection.ongoing("idle", [0])[0].removing, removed, "the brokers that are being removed")
    cluster.run("config", "set", f"{THROTTLE}=50000000")
    operator.wait_listed("idle", plan)
    operator.check_stored("idle", plan)


def topicctl_program(stage: Stage, operator: Operator, _: Traffic) -> None:
    plan = {0: [4, 3, 2], 1: [1, 4, 3], 2: [2, 4, 1], 3: [3, 2, 1]}
    meta = {"name": "test", "environment": "test", "region": "test"}
    placement = {"strategy": "static", "staticAssignments": list(plan.values())}
    spec = {"partitions": len(plan), "replicationFactor": 3, "placement": placement}
    for name, content in {
        "cluster.yaml": {"meta": meta, "spec": {"bootstrapAddrs": [operator.cluster.address(1)]}},
        "topic.yaml": {"meta": meta | {"name": TOPIC, "cluster": "test"}, "spec": spec},
    }.items():
        (stage.directory / name).write_text(json.dumps(content))
    flags = ("--cluster-config=cluster.yaml", "--skip-confirm", "--sleep-loop-duration=1s")
    # It links the AWS SDK, which must not look for an instance's metadata service.
    env = {"PATH": os.environ["PATH"], "AWS_EC2_METADATA_DISABLED": "true"}
    with (stage.directory / "topicctl.log").open("w") as log:
        command = ["topicctl", "apply", "topic.yaml", *flags]
        subprocess.run(command, cwd=stage.directory, env=env, stdout=log, stderr=log, timeout=2 * TIMEOUT, check=True)
    operator.check_stored(TOPIC, plan)


def under_load(test: Callable[[Stage, Operator, Traffic], None], options: argparse.Namespace, directory: Path) -> None:
    with Stage(options.sq, directory, NODES) as stage:
        assert isinstance(stage.brokers, Cluster)
        with closing(Traffic(stage.brokers)) as traffic:
            traffic.wait_progress(RECORDS_PER_STEP)
            test(stage, Operator(stage.brokers), traffic)
            traffic.finish()


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    options = parser.parse_args()
    jobs: dict[str, Job] = {
        "kafka tool": partial(under_load, kafka_tool, options),
        "terraform requests": partial(under_load, terraform_requests, options),
        "topicctl requests": partial(under_load, topicctl_requests, options),
        "older segments": partial(under_load, older_segments, options),
    }
    if shutil.which("topicctl"):
        jobs["topicctl program"] = partial(under_load, topicctl_program, options)
    else:
        print("topicctl program: SKIPPED: topicctl is not on the PATH", file=sys.stderr)
    return run_jobs(jobs, options)


if __name__ == "__main__":
    sys.exit(main())
