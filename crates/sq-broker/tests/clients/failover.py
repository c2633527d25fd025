#!/usr/bin/env python3
"""Kills, pauses and restarts the brokers of a loaded cluster. No acknowledged record or commit may be lost."""

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random

from suite.checks import wait_until
from suite.cluster import Cluster
from suite.jobs import argument_parser, run_jobs
from suite.traffic import TOPIC, Traffic
from suite.wire import Connection, WireError

INVALID_PRODUCER_ID_MAPPING = 49
Fault = Callable[[Cluster, Traffic, Random], None]


def choose(cluster: Cluster, role: str, random: Random) -> int:
    controller = cluster.wait_healthy()
    while role != "raft-leader":
        # Leadership can be in transit; then ask again.
        partition = cluster.partitions(TOPIC)[0]
        leader = partition["leader"]
        active = (each for each in partition["segments"] if each["state"] == "active")
        followers = [broker for each in active for broker in each["replicas"] if broker != leader]
        if leader and followers:
            return leader if role == "leader" else random.choice(sorted(followers))
    return controller


def kill(role: str, cluster: Cluster, traffic: Traffic, random: Random) -> None:
    broker = choose(cluster, role, random)
    cluster.kill(broker)
    traffic.wait_progress()
    traffic.check_commit()
    cluster.start(broker)


def pause(role: str, cluster: Cluster, traffic: Traffic, random: Random) -> None:
    broker = choose(cluster, role, random)
    cluster.pause(broker)
    traffic.wait_progress()
    traffic.check_commit()
    cluster.resume(broker)


def kill_all(cluster: Cluster, _traffic: Traffic, _random: Random) -> None:
    brokers = cluster.live
    cluster.kill(*brokers)
    cluster.start(*brokers)


def rolling_restart(cluster: Cluster, traffic: Traffic, _random: Random) -> None:
    for broker in cluster.live:
        cluster.stop(broker)
        traffic.wait_progress()
        cluster.start(broker)
        cluster.wait_healthy()


def stop_coordinator(cluster: Cluster, _traffic: Traffic, _random: Random) -> None:
    """A stopping broker forwards a request after its coordinator has moved. A slow machine can miss that moment."""

    def is_forwarded() -> bool:
        try:
            with Connection(cluster.port) as connection:
                old = connection.transaction_coordinator("unknown")
        except WireError:
            return False
        cluster.processes[old].terminate()
        code = None
        with suppress(OSError, WireError):
            while code != INVALID_PRODUCER_ID_MAPPING:
                with Connection(cluster.listener_port(old)) as connection:
                    if connection.transaction_coordinator("unknown") != old:
                        code = connection.end_transaction("unknown")
                time.sleep(0.005)
        cluster.wait_exit(old)
        cluster.start(old)
        cluster.wait_healthy()
        return code == INVALID_PRODUCER_ID_MAPPING

    wait_until(is_forwarded, "a stopping broker forwards a request")


FAULTS: dict[str, Fault] = {
    f"{fault.__name__} {role}": partial(fault, role)
    for fault in (kill, pause)
    for role in ("leader", "follower", "raft-leader")
} | {"kill all": kill_all, "rolling restart": rolling_restart, "stop coordinator": stop_coordinator}


def run_fault(name: str, options: argparse.Namespace, directory: Path) -> None:
    pauses, random = [], Random(f"{name} {options.seed}")
    with closing(Cluster(options.sq, directory)) as cluster:
        cluster.form(options.nodes)
        with closing(Traffic(cluster)) as traffic:
            for _ in range(options.rounds):
                # Up to about a segment, so that faults hit every stage of a roll.
                traffic.wait_progress(random.randint(10, 150))
                traffic.commit()
                traffic.take_longest_pause()
                FAULTS[name](cluster, traffic, random)
                cluster.wait_healthy()
                traffic.wait_progress()
                pauses.append(traffic.take_longest_pause())
                traffic.check_commit()
            traffic.finish()
    print(f"{name}: write pause median {statistics.median(pauses):.2f} s, max {max(pauses):.2f} s", flush=True)


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--rounds", type=int, default=20, help="times to inject each fault")
    parser.add_argument("--seed", type=int, default=1, help="picks the follower and the moment of each fault")
    parser.set_defaults(nodes=4)
    options = parser.parse_args()
    if options.nodes < 3 or options.rounds < 1:
        parser.error("needs at least 3 nodes and 1 round")
    return run_jobs({name: partial(run_fault, name, options) for name in FAULTS}, options)


if __name__ == "__main__":
    sys.exit(main())
