#!/usr/bin/env python3
"""Streams the changes of a private PostgreSQL cluster into sq with Debezium, across a worker crash."""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.reading import Reader
from scenarios.stage import Stage, check_equal
from scenarios.worker import Worker
from suite import maven
from suite.checks import TIMEOUT, CheckFailed
from suite.jobs import argument_parser, run_jobs
from suite.ports import reserve_ports

TOPIC = "shop.public.items"
CONNECTOR = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "database.hostname": "127.0.0.1",
    "database.user": "postgres",
    "database.dbname": "postgres",
    "topic.prefix": "shop",
    "exactly.once.support": "required",
    "topic.creation.default.partitions": "1",
    "topic.creation.default.replication.factor": "-1",
    "key.converter": "org.apache.kafka.connect.json.JsonConverter",
    "key.converter.schemas.enable": "false",
    "value.converter": "org.apache.kafka.connect.json.JsonConverter",
    "value.converter.schemas.enable": "false",
}
ROWS = 50
# Operation, row id and the row's new name. A tombstone has no operation.
Event = tuple[str | None, int, str | None]


def class_path() -> str:
    return maven.fetch("debezium", ["io.debezium:debezium-connector-postgres:3.1.1.Final"])


@contextmanager
def postgres(stage: Stage) -> Iterator[tuple[int, Callable[[str], None]]]:
    """Runs a server in a temporary directory. Yields its port and a function that executes SQL."""
    servers = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    if not servers:
        raise CheckFailed("PostgreSQL is missing; install Debian's postgresql package")
    programs = servers[-1].parent
    port, guard = reserve_ports()
    address = ["--host=127.0.0.1", f"--port={port}", "--username=postgres"]
    with guard, tempfile.TemporaryDirectory() as data, (stage.directory / "postgres.log").open("wb") as log:
        # Variables such as PGHOSTADDR could point psql at another server.
        options: dict[str, Any] = {"cwd": data, "stdout": log, "stderr": log, "env": {}}
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            options["user"] = "postgres"
            subprocess.run(["chown", "postgres", data], check=True)

        def execute(sql: str) -> None:
            subprocess.run([programs / "psql", "--no-psqlrc", *address, "--command", sql], check=True, **options)

        def is_ready() -> bool:
            return subprocess.run([programs / "pg_isready", *address], check=False, **options).returncode == 0

        flags = ["--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-sync"]
        subprocess.run([programs / "initdb", *flags, data], check=True, **options)
        flags = ["--listen_addresses=127.0.0.1", f"--port={port}", "--unix_socket_directories=", "--wal_level=logical"]
        with subprocess.Popen([programs / "postgres", "-D", data, *flags], **options) as server:
            try:
                stage.wait(is_ready, "PostgreSQL accepts connections")
                yield port, execute
            finally:
                server.send_signal(signal.SIGQUIT)
                server.wait(TIMEOUT)


def change_rows(execute: Callable[[str], None], first: int) -> list[Event]:
    """Inserts, updates and deletes rows from id `first` on. Returns the events that must follow."""
    rows = range(first, first + ROWS)
    statements = [f"INSERT INTO items VALUES ({row}, 'new')" for row in rows]
    events: list[Event] = [("c", row, "new") for row in rows]
    execute(";".join(statements))
    execute(";".join(f"UPDATE items SET name = 'changed' WHERE id = {row}" for row in rows[::2]))
    events += [("u", row, "changed") for row in rows[::2]]
    execute(";".join(f"DELETE FROM items WHERE id = {row}" for row in rows[::5]))
    return events + [(operation, row, None) for row in rows[::5] for operation in ("d", None)]


def parse(key: bytes, value: bytes | None) -> Event:
    change = json.loads(value) if value else {}
    return change.get("op"), json.loads(key)["id"], (change.get("after") or {}).get("name")


def run(options: argparse.Namespace, directory: Path) -> None:
    with Stage(options.sq, directory, options.nodes) as stage, postgres(stage) as (port, execute):
        execute("CREATE TABLE items (id integer PRIMARY KEY, name text); INSERT INTO items VALUES (0, 'old')")
        events: list[Event] = [("r", 0, "old")]
        worker = Worker(stage, class_path())
        worker.configure("shop", CONNECTOR | {"database.port": str(port)})
        reader = Reader(stage, TOPIC)
        reader.wait_count(len(events))

        def change() -> None:
            events.extend(change_rows(execute, len(events)))

        def change_and_wait() -> None:
            change()
            stage.wait(lambda: worker.is_running("shop") and reader.poll() >= len(events), "the changes arrive")

        change_and_wait()
        stage.crash(stage.leaders(TOPIC)[0], change_and_wait)
        stage.wait_compacted("connect-offsets")
        worker.program.kill()
        change()
        worker = Worker(stage, class_path())
        change_and_wait()
        check_equal("the change events", [parse(*record) for record in reader.finish()], events)


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--install", action="store_true", help="only fetch Debezium")
    options = parser.parse_args()
    if options.install:
        class_path()
        return 0
    return run_jobs({"debezium": partial(run, options)}, options)


if __name__ == "__main__":
    sys.exit(main())
