#!/usr/bin/env python3
"""Tests consumer groups with every client library, in every rebalance protocol that it supports."""

import argparse
import sys
from contextlib import closing
from functools import partial
from itertools import product
from pathlib import Path

from suite.checks import CheckFailed
from suite.clients import HERE, KINDS, PYTHON
from suite.deployment import Deployment
from suite.group import Group
from suite.jobs import argument_parser, run_jobs

# "default" sets only the address and the group id. "consumer" is KIP-848.
MODES = {
    "java": ("default", "eager", "cooperative", "consumer"),
    "confluent-kafka": ("default", "eager", "cooperative", "consumer"),
    "rdkafka": ("default", "eager", "cooperative", "consumer"),
    "kcat": ("default", "eager", "cooperative"),
    "kafka-python": ("default", "eager", "cooperative"),
    "aiokafka": ("default", "eager"),
    "kafkajs": ("default", "eager"),
    "franz-go": ("default", "eager", "cooperative", "consumer"),
    "sarama": ("default", "eager", "cooperative"),
    "kafka-go": ("default", "eager"),
}
# Every client and every mode at least once. The longest come first.
QUICK = (
    "confluent-kafka cooperative migration",
    "java consumer",
    "kafka-python cooperative",
    "kafkajs eager",
    "kcat eager",
    "kafka-go eager",
    "sarama cooperative",
    "franz-go consumer",
    "aiokafka default",
    "rdkafka default",
)
# The broker sets the timeouts of KIP-848 members; these match what the classic members request.
CONFIG = "[group]\nconsumer_session_timeout_ms = 10000\nconsumer_heartbeat_interval_ms = 500\n"


def member_command(client: str) -> list[str]:
    match client:
        case "java":
            return [*KINDS[client].command[:-1], "SqMember"]
        case "rdkafka" | "franz-go" | "sarama" | "kafka-go":
            return [*KINDS[client].command, "member"]
        case "kafkajs":
            return ["node", str(HERE / "members" / "member.js")]
        case _:
            return [str(PYTHON), str(HERE / "members" / "member.py"), client]


def check_rebalances(sq: Deployment, group: Group, mode: str) -> None:
    (first,) = group.members
    first.revoked.clear()
    second, third = group.add(), group.add()
    group.wait_balanced("two more members joined")
    if mode != "eager" and first.owned <= first.revoked:
        raise CheckFailed("an incremental rebalance revoked every partition of the first member")

    group.remove(first)
    group.wait_balanced("the first member left")
    group.add()
    group.wait_balanced("it restarted")

    group.remove(second, kill=True)
    group.wait_balanced("a member was killed")

    group.produce()
    sq.kill()
    sq.start()
    group.wait_balanced("the broker was killed")
    group.remove(third)
    group.wait_balanced("a member left the recovered group")
    sq.stop()
    sq.start()
    group.wait_balanced("the broker restarted")


def check_resume(sq: Deployment, group: Group) -> None:
    """A new member reads exactly the records produced since the last commit, across a broker crash."""
    group.remove(group.members[0])
    sq.kill()
    sq.start()
    group.produce()
    member = group.add()
    group.remove(member)


def run_scenario(client: str, mode: str, options: argparse.Namespace, directory: Path) -> None:
    with (
        Deployment(options.sq, directory, options.nodes, CONFIG, steady=True) as sq,
        closing(Group(sq, member_command(client), mode)) as group,
    ):
        group.add()
        group.wait_balanced("the first member joined")
        if mode != "default":
            check_rebalances(sq, group, mode)
        check_resume(sq, group)
        sq.stop()


def run_migration(client: str, mode: str, options: argparse.Namespace, directory: Path) -> None:
    """Replaces classic members with KIP-848 members one at a time, and back, across broker crashes."""
    with (
        Deployment(options.sq, directory, options.nodes, CONFIG, steady=True) as sq,
        closing(Group(sq, member_command(client), mode)) as group,
    ):
        group.add()
        group.wait_balanced("a classic member joined")
        group.add()
        group.wait_balanced("two classic members joined")
        for new_mode in ("consumer", mode):
            for step in range(2):
                group.add(new_mode)
                group.wait_balanced(f"a member joined in mode {new_mode}")
                if step == 0:
                    sq.kill()
                    sq.start()
                    group.wait_balanced("the broker of the mixed group was killed")
                group.remove(group.members[0])
                group.wait_balanced("the oldest member left")
        group.wait_committed()
        sq.stop()


def main() -> int:
    parser = argument_parser(__doc__, jobs=4)
    parser.add_argument("--quick", action="store_true", help="run each client in one mode")
    options = parser.parse_args()
    scenarios = ((client, mode) for client, modes in MODES.items() for mode in modes)
    jobs = {" ".join(each): partial(run_scenario, *each, options) for each in scenarios}
    for client, mode in product(("java", "confluent-kafka", "franz-go"), ("eager", "cooperative")):
        jobs[f"{client} {mode} migration"] = partial(run_migration, client, mode, options)
    return run_jobs({name: jobs[name] for name in QUICK} if options.quick else jobs, options)


if __name__ == "__main__":
    sys.exit(main())
