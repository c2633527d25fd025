#!/usr/bin/env python3
"""Runs programs that need compaction and transactions, standalone and in a cluster, and kills a broker midway."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from scenarios import (
    connect_files,
    flink,
    gaps,
    kafka_streams,
    kafka_tools,
    mirror,
    mirror_maker,
    quixstreams_restore,
    secured_move,
    share_groups,
    spark,
    spring,
    transactional_copy,
    undo_traffic,
    versions,
)
from scenarios.stage import Stage
from suite import kafka
from suite.cluster import PLAINTEXT
from suite.jobs import argument_parser, run_jobs

Scenario = Callable[[Stage], None]
# The longest come first.
SCENARIOS: dict[str, Scenario] = {
    "mirror 4.4": partial(mirror.run, kafka.VERSION),
    "streams": kafka_streams.run,
    "connect": connect_files.run,
    "share workers": share_groups.run_workers,
    "share tools": share_groups.run_tools,
    "undo traffic": undo_traffic.run,
    "gaps": gaps.run,
    "quixstreams": quixstreams_restore.run,
    **{f"copy {client}": partial(transactional_copy.run, client) for client in transactional_copy.CLIENTS},
    "share franz-go": partial(share_groups.run_franz_go, "go"),
    "share franz-go 1.21": partial(share_groups.run_franz_go, "franz-1.21"),
    "old sarama": versions.run_old_sarama,
    "newest versions": versions.run_newest,
    "share modes": share_groups.run_modes,
    "share manual": share_groups.run_manual,
}
# These run only with --all. They fetch their Java libraries on first use.
ON_DEMAND: dict[str, Scenario] = {
    "mirror 3.9": partial(mirror.run, kafka.OLD_VERSION),
    "mirror secured": secured_move.run,
    "mirror flink": mirror.run_flink,
    "mirrormaker": mirror_maker.run,
    "kafka tools": kafka_tools.run,
    "spark": spark.run,
    "flink": flink.run,
    "spring": spring.run,
}
# What a scenario adds to sq.toml, given its directory and the number of brokers.
CONFIGS: dict[Scenario, Callable[[Path, int], str]] = {
    SCENARIOS["mirror 4.4"]: mirror.broker_config,
    ON_DEMAND["mirror 3.9"]: mirror.broker_config,
    mirror.run_flink: mirror.broker_config,
    secured_move.run: secured_move.broker_config,
    mirror_maker.run: mirror_maker.broker_config,
    kafka_tools.run: kafka_tools.broker_config,
}


def run_scenario(scenario: Scenario, sq: Path, nodes: int, directory: Path) -> None:
    config = CONFIGS[scenario](directory, nodes) if scenario in CONFIGS else ""
    listeners = secured_move.LISTENERS if scenario is secured_move.run else PLAINTEXT
    with Stage(sq, directory, nodes, config, listeners=listeners) as stage:
        scenario(stage)


def main() -> int:
    parser = argument_parser(__doc__, jobs=3)
    parser.add_argument("--all", action="store_true", help=f"also run {', '.join(ON_DEMAND)}")
    parser.add_argument("--install", action="store_true", help="only fetch and compile the Java applications")
    parser.set_defaults(nodes=None)
    options = parser.parse_args()
    if options.install:
        for program in (kafka_streams.PROGRAM, spring.PROGRAM, flink.PROGRAM, spark.PROGRAM, share_groups.WORKER):
            program.install()
        undo_traffic.PROGRAM.install()
        kafka.class_path()
        kafka.class_path(kafka.OLD_VERSION)
        kafka.tools_class_path()
        mirror_maker.class_path()
        return 0
    if options.nodes is not None and options.nodes != 1 and options.nodes < 3:
        parser.error("needs 1 node, or at least 3")
    jobs = {
        f"{name} {'standalone' if nodes == 1 else 'cluster'}": partial(run_scenario, scenario, options.sq, nodes)
        for name, scenario in (ON_DEMAND | SCENARIOS if options.all else SCENARIOS).items()
        for nodes in ([options.nodes] if options.nodes else [3, 1])
    }
    return run_jobs(jobs, options)


if __name__ == "__main__":
    sys.exit(main())
