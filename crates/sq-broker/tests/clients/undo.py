#!/usr/bin/env python3
"""Deletes topics and records, and brings them back or erases them within the undo window. See README.md."""

import argparse
import json
import os
import pty
import re
import shutil
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener
from uuid import UUID

from confluent_kafka import TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from suite import wire
from suite.checks import TIMEOUT, CheckFailed, expect, wait_until
from suite.cluster import PLAINTEXT, WITH_SASL
from suite.jobs import argument_parser, run_jobs
from suite.metrics import Metrics
from suite.tiered import (
    EARLIEST,
    LATEST,
    Brokers,
    Ledger,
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
auto_create_topics = false
retention_check_interval_ms = 200
group = { log_partitions = 2, initial_rebalance_delay_ms = 0 }
transaction.log_partitions = 1
"""
AUTHORIZATION = 'security = { authorization = true, super_users = ["User:ANONYMOUS"] }\n'
PROTOCOLS = ("classic", "consumer")
UNKNOWN_TOPIC_ID = 100
QUESTION = "[y/N]"
MARKER = "a-secret-to-erase"
MIB = 1 << 20


class Scenario(ExitStack):
    def __init__(self, sq: Path, nodes: int, directory: Path) -> None:
        super().__init__()
        self.nodes, self.directory, self.ledger = nodes, directory, Ledger()
        # A command that sq prints finds the binary through PATH.
        self._sq = directory / "sq"
        self._sq.symlink_to(sq.resolve())

    def brokers(self, name: str, config: str = "", standalone: bool = False) -> Brokers:
        standalone = standalone or self.nodes == 1
        if not standalone:
            (self.directory / "secret").write_text("the secret of the cluster")
            config = f'cluster.secret_file = "{self.directory}/secret"\n{config}'
        # A SASL listener makes the console ask for a login.
        listeners = WITH_SASL if AUTHORIZATION in config else PLAINTEXT
        options: dict[str, Any] = {"listeners": listeners, "flags": ("--http=127.0.0.1:0",), "steady": True}
        brokers = Brokers(self._sq, self.directory / name, CONFIG + config, standalone=standalone, **options)
        return self.enter_context(closing(brokers))

    def start(self, config: str = "") -> Brokers:
        brokers = self.brokers("brokers", config)
        brokers.form(self.nodes)
        return brokers

    def shell(self, line: str, error: str = "", terminal: int | None = None) -> subprocess.CompletedProcess[str]:
        """The command must succeed, or fail with the text `error`. A `terminal` is its standard input and error."""
        result = subprocess.run(
            ["bash", "-c", line],
            env=os.environ | {"PATH": f"{self.directory}:{os.environ['PATH']}"},
            stdin=subprocess.DEVNULL if terminal is None else terminal,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE if terminal is None else terminal,
            text=True,
            timeout=2 * TIMEOUT,
            check=False,
        )
        if terminal is None:
            check_outcome(result, error)
        return result

    def sq(self, brokers: Brokers, line: str, error: str = "") -> subprocess.CompletedProcess[str]:
        return self.shell(f"sq {line} --bootstrap={brokers.address(brokers.live[0])}", error)

    def on_terminal(self, brokers: Brokers, line: str, answer: str, error: str = "") -> str:
        """Types `answer` ahead, and returns what the terminal shows."""
        ours, theirs = pty.openpty()
        with open(ours, "r+b", buffering=0) as terminal:
            with open(theirs, "rb"):
                terminal.write(f"{answer}\n".encode())
                result = self.shell(f"sq {line} --bootstrap={brokers.address(1)}", terminal=theirs)
            shown = b""
            # Linux ends the output of a closed terminal with an error.
            with suppress(OSError):
                while chunk := terminal.read(4096):
                    shown += chunk
        result.stderr = shown.decode()
        check_outcome(result, error)
        return result.stderr

    def fill(self, brokers: Brokers, targets: list[Partition], size: int = 100, key: str = "key") -> None:
        self.ledger.write(producer(brokers), [(each, key, size) for each in targets])


class Connection(wire.Connection):
    def fetch_by_id(self, topic_id: UUID, partition: int) -> tuple[int, bytes]:
        """Returns the partition's error code and the whole response. Clients forget a deleted topic's id."""
        body = struct.pack(">xiiiibiib16s", -1, 0, 0, MIB, 0, 0, -1, 2, topic_id.bytes)
        body += struct.pack(">biiqiqixxbbx", 2, partition, -1, 0, -1, -1, MIB, 1, 1)
        response = self._call(1, 13, body)
        return struct.unpack_from(">h", response, 33)[0], response

    def metadata_by_id(self, topic_id: UUID) -> int:
        """Returns the topic's error code."""
        response = self._call(3, 12, struct.pack(">xb16sxxxxx", 2, topic_id.bytes))
        match = re.search(rb"(?s)\x02(..)(?:[\x00\x01]|.[\w@-]+)" + re.escape(topic_id.bytes), response)
        if match is None:
            raise CheckFailed(f"Metadata does not answer for the id {topic_id}: {response!r}")
        return int.from_bytes(match[1])


def check_outcome(result: subprocess.CompletedProcess[str], error: str) -> None:
    if bool(result.returncode) != bool(error) or error not in result.stderr:
        outcome = f"exit code {result.returncode}\n{result.stdout}{result.stderr}"
        raise CheckFailed(f"{result.args[-1]}: expected {error or 'success'}, got {outcome}")


def expect_text(text: str, *parts: str) -> None:
    expect([part for part in parts if part not in text], [], f"what is missing from {text!r}")


def api(brokers: Brokers, broker: int, path: str) -> Any:
    """Returns None for what the console does not find."""
    url = brokers.wait_output(broker, r"(?m)^console .*?(http\S+)\n")
    try:
        with build_opener(ProxyHandler({})).open(f"{url}/api/{path}", timeout=TIMEOUT) as response:
            return json.load(response)
    except HTTPError as error:
        if error.code != 404:
            raise
        return None


def metric(brokers: Brokers, broker: int, series: str) -> float:
    return Metrics(brokers.metrics(broker))[series]


def held(brokers: Brokers) -> list[tuple[str, str, int]]:
    """The name, the kind and the number of offsets of everything that `sq topic undo` lists."""

    def undo(*words: str) -> Any:
        return json.loads(brokers.run("topic", "undo", *words, "--json"))

    def is_measured(row: dict[str, Any]) -> bool:
        plan = undo(row["topic"], f"--id={row['id']}", "--as=unused")
        return all(each["offsets"] is not None for each in plan["partitions"])

    # The leaders measure a topic after its deletion, and the command waits only briefly for that.
    for row in undo():
        if row["held"] == "topic":
            wait_until(partial(is_measured, row), f"{row['topic']} is measured")
    return [(row["topic"], row["held"], row["offsets"]) for row in undo()]


def topics(brokers: Brokers, broker: int = 1) -> list[str]:
    """What one broker's Metadata lists, without the internal topics."""
    listed = json.loads(brokers.run("topic", "list", "--json", broker=broker))
    return sorted(row["topic"] for row in listed)


def settings(brokers: Brokers, topic: str) -> dict[str, str | None]:
    admin = AdminClient(brokers.client())
    (future,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
    return {name: entry.value for name, entry in future.result(TIMEOUT).items()}


def id_of(brokers: Brokers, topic: str) -> UUID:
    admin = AdminClient(brokers.client())
    found = admin.describe_topics(TopicCollection([topic]))[topic].result(TIMEOUT).topic_id
    return UUID(bytes=struct.pack(">qq", found.get_most_significant_bits(), found.get_least_significant_bits()))


def start_of(brokers: Brokers, partition: Partition) -> int:
    return brokers.offsets([partition], EARLIEST)[partition]


def renamed(logs: Logs, name: str) -> Logs:
    return {(name, partition): log for (_, partition), log in logs.items()}


def consume_in_group(brokers: Brokers, protocol: str, logs: Logs, starts: dict[Partition, int] | None = None) -> None:
    """A new member must get exactly the records of `logs` from `starts` on. It commits their ends."""
    member = {"group.id": protocol, "group.protocol": protocol, "auto.offset.reset": "error" if starts else "earliest"}
    with closing(Reader(brokers, member)) as reader:
        reader.consumer.subscribe(sorted({topic for topic, _ in logs}))
        reader.check({each: [r for r in log if not starts or r.offset >= starts[each]] for each, log in logs.items()})
        offsets = [TopicPartition(*each, end) for each, end in ends(logs).items()]
        expect([at for at in reader.consumer.commit(offsets=offsets, asynchronous=False) if at.error], [], "commits")


def readable_by_id(brokers: Brokers, topic_id: UUID) -> set[int]:
    """The partitions of `orders` whose records any broker returns."""
    found = set()
    for broker in brokers.live:
        with Connection(brokers.listener_port(broker)) as connection:
            found |= {n for _, n in partitions("orders") if MARKER.encode() in connection.fetch_by_id(topic_id, n)[1]}
    return found


def check_hidden(brokers: Brokers, topic_id: UUID) -> None:
    """No path shows the deleted topic `orders` or its records, and every broker reports that it is held."""
    ((name, kind, offsets),) = held(brokers)
    expect((name, kind, offsets > 0), ("orders", "topic", True), "what is held")
    listed = AdminClient(brokers.client()).list_topics(timeout=TIMEOUT).topics
    expect([each for each in listed if not each.startswith("__")], [], "the topics in Metadata")
    expect(readable_by_id(brokers, topic_id), set(), "the partitions that can be fetched by id")
    for broker in brokers.live:
        with Connection(brokers.listener_port(broker)) as connection:
            errors = connection.metadata_by_id(topic_id), connection.fetch_by_id(topic_id, 0)[0]
        expect(errors, (UNKNOWN_TOPIC_ID, UNKNOWN_TOPIC_ID), f"the errors of Metadata and Fetch on broker {broker}")
        expect(api(brokers, broker, "topics")["data"], [], "the console's topics")
        # The second name is the one under which the broker stores the topic.
        for each in ("orders", f"@held-{topic_id.hex}"):
            expect(api(brokers, broker, f"search?name={each}"), None, f"a search of {each}")
        (row,) = api(brokers, broker, "undo")["data"]
        expect((row["topic"], row["id"], row["is_deleted"]), ("orders", topic_id.hex, True), "the console's entry")
        expect(MARKER in str(row), False, "whether the console's entry has a record")
        expect(metric(brokers, broker, "sq_undo_held_topics"), 1, "the metric of held topics")
        size = partial(metric, brokers, broker, 'sq_undo_held_bytes{kind="topics"}')
        wait_until(size, f"broker {broker} exports the held bytes")


def group(scenario: Scenario) -> None:
    brokers, ledger = scenario.start(), scenario.ledger
    brokers.create("orders", 3, "segment.bytes=8192", "retention.ms=30d", "max.message.bytes=123456")
    topic_id, described = id_of(brokers, "orders"), settings(brokers, "orders")
    records = [(each, MARKER, 1000) for each in partitions("orders") * 4]
    first, second = (producer(brokers, {"transactional.id": name}) for name in ("first", "second"))
    for each in (first, second):
        each.init_transactions(TIMEOUT)

    def transact(*aborts: bool) -> None:
        for abort in aborts:
            first.begin_transaction()
            ledger.write(first, records, abort)

    transact(False, True, False)
    committed = ends(ledger.logs("orders"))
    for protocol in PROTOCOLS:
        consume_in_group(brokers, protocol, ledger.logs("orders"))
    transact(True, False)
    expect(readable_by_id(brokers, topic_id), {0, 1, 2}, "the partitions that can be fetched by id")
    # Both transactions are open at the deletion, and end while the topic is held.
    for each in (first, second):
        each.begin_transaction()
        ledger.write(each, records)
    ledger.aborted.update(record for log in ledger.logs("orders").values() for record in log[-4:])
    brokers.run("topic", "delete", "orders")
    wait_until(lambda: not any(topics(brokers, each) for each in brokers.live), "every broker knows of the deletion")
    first.commit_transaction(TIMEOUT)
    second.abort_transaction(TIMEOUT)
    check_hidden(brokers, topic_id)

    members = brokers.live
    brokers.kill(*members)
    brokers.start(*members)
    if not brokers.standalone:
        brokers.wait_healthy()
    check_hidden(brokers, topic_id)

    brokers.run("topic", "undo", "orders", "--yes")
    expect((id_of(brokers, "orders"), held(brokers)), (topic_id, []), "the topic's id, and what is held")
    expect(settings(brokers, "orders"), described, "the topic's settings")
    # A reader reaches these only if no transaction is left open.
    scenario.fill(brokers, partitions("orders"))
    for protocol in PROTOCOLS:
        consume_in_group(brokers, protocol, ledger.logs("orders"), committed)
    check_records(brokers, ledger.logs("orders"), {"isolation.level": "read_committed"})
    check_records(brokers, ledger.logs("orders", committed=False), {"isolation.level": "read_uncommitted"})
    for broker in brokers.live:
        expect(metric(brokers, broker, "sq_undo_held_topics"), 0, "the metric of held topics")


def printed_undo(output: str) -> str:
    commands = re.findall(r"`(sq topic undo [^`]+)`", output)
    expect(len(commands), 1, f"the number of undo commands in {output!r}")
    return str(commands[0])


def check_printed_commands(scenario: Scenario, brokers: Brokers) -> None:
    """Each mistake is undone by the command that it prints, and not by a dry run. A script is asked nothing."""
    sq, logs = partial(scenario.sq, brokers), scenario.ledger.logs("orders")
    sq("topic trim orders --before-offset=4")
    expect((start_of(brokers, ("orders", 0)), held(brokers)), (0, []), "the state after a dry run of a trim")
    mistakes = {"topic trim orders --before-offset=4 --yes": ("records", 4), "topic delete orders": ("topic", 10)}
    for mistake, (kind, offsets) in mistakes.items():
        said = sq(mistake).stderr
        expect(QUESTION in said, False, "whether a script is asked")
        expect(held(brokers), [("orders", kind, offsets)], "what is held")
        expect_text(sq("topic undo orders").stdout, "nothing was changed")
        expect_text(sq("topic purge orders").stdout, "nothing was erased")
        planned = json.loads(sq("topic undo orders --json").stdout)
        summary = planned["dry_run"], planned["was_deleted"], [row["offsets"] for row in planned["partitions"]]
        expect(summary, (True, kind == "topic", [offsets]), "the plan of the undo")
        planned = json.loads(sq("topic purge orders --json").stdout)
        expect((planned["dry_run"], planned["erased"], len(planned["held"])), (True, False, 1), "the plan of the purge")
        expect(held(brokers), [("orders", kind, offsets)], "what is held after the dry runs")
        if kind == "topic":
            expect(topics(brokers), [], "the topics")
        else:
            expect(start_of(brokers, ("orders", 0)), offsets, "the start offset")
        scenario.shell(printed_undo(said))
        check_records(brokers, logs)
    sq("topic undo orders --yes", error="nothing of orders is held")

    said = sq("topic alter orders --config=retention.ms=30").stderr
    brokers.wait_offsets(EARLIEST, ends(logs), "retention has taken the records")
    expect_text(scenario.shell(printed_undo(said)).stdout, "retention.ms is now -1")
    expect(settings(brokers, "orders")["retention.ms"], "-1", "the retention after the undo")
    check_records(brokers, logs)


def check_questions(scenario: Scenario, brokers: Brokers) -> None:
    cluster_id = AdminClient(brokers.client()).list_topics(timeout=TIMEOUT).cluster_id
    ask = partial(scenario.on_terminal, brokers)

    def state() -> str | None:
        return settings(brokers, "asked")["retention.ms"] if "asked" in topics(brokers) else None

    for line, changed in (("topic alter asked --config=retention.ms=1h", "3600000"), ("topic delete asked", None)):
        for flag in ("", " --yes"):
            brokers.create("asked", 1, "retention.ms=-1")
            if flag:
                expect(QUESTION in ask(line + flag, "n"), False, f"whether {line}{flag} asks")
            else:
                expect_text(ask(line, "n", error="nothing was changed"), "asked", f"cluster {cluster_id}", QUESTION)
                expect(state(), "-1", f"the retention after {line} was declined")
                expect_text(ask(line, "y"), QUESTION)
            expect(state(), changed, f"the retention after {line}{flag}")
            if changed:
                scenario.sq(brokers, "topic delete asked")
            scenario.sq(brokers, "topic purge asked --yes")
    brokers.create("asked", 1, "retention.ms=-1", "undo.window.ms=0")
    for line in ("topic alter asked --config=retention.ms=1h", "topic delete asked", "config set undo.window_ms=0"):
        ask(line, "y", error="repeat with --yes")
        expect(state(), "-1", f"the retention after {line} was refused")
    expect(scenario.sq(brokers, "topic delete asked --yes").stderr, "", "what a deletion without a window prints")
    expect(held(brokers), [], "what is held without a window")


def check_new_name(scenario: Scenario, brokers: Brokers) -> None:
    sq, old, new = partial(scenario.sq, brokers), scenario.ledger.logs("orders"), Ledger()
    sq("topic delete orders")
    brokers.create("orders", 1)
    expect(brokers.offsets(old, LATEST), dict.fromkeys(old, 0), "the end of the new topic")
    new.write(producer(brokers), [(("orders", 0), "new", 100)])
    sq("topic undo orders --yes", error="--as NAME")
    sq("topic undo orders --as orders --yes", error="exists")
    undone = json.loads(sq("topic undo orders --as old --yes --json").stdout)
    expect((undone["topic"], undone["dry_run"], undone["was_deleted"]), ("old", False, True), "the result of the undo")
    check_records(brokers, renamed(old, "old") | new.logs("orders"))


def check_access(scenario: Scenario, brokers: Brokers) -> None:
    def sq(user: str, line: str, error: str = "") -> str:
        login = f"--sasl-username={user} --sasl-password-file={brokers.directory / 'password'}"
        return scenario.shell(f"sq {line} {login} --bootstrap={brokers.address(1, 'SASL_PLAINTEXT')}", error).stdout

    for user in ("checkout", "operator"):
        brokers.add_user(user)
    brokers.run("acl", "add", "--allow-principal=User:checkout", "--operation=all", "--topic=orders")
    brokers.run("acl", "add", "--allow-principal=User:operator", "--operation=alter", "--cluster")
    for topic in ("old", "orders"):
        brokers.run("topic", "delete", topic)
    expect([row["topic"] for row in json.loads(sq("checkout", "topic undo --json"))], ["orders"], "what a user sees")
    for line in ("undo orders", "undo orders --yes", "purge orders", "purge orders --yes"):
        sq("checkout", f"topic {line}", error="Alter")
    expect(held(brokers), [("old", "topic", 10), ("orders", "topic", 1)], "what is held after the refusals")
    sq("operator", "topic undo old --yes")
    sq("operator", "topic purge orders --yes")
    expect((topics(brokers), held(brokers)), (["old"], []), "the topics, and what is held")
    audit = [line for each in brokers.live for line in brokers.log(each).splitlines() if "sq_broker::audit" in line]
    for action, topic in (("undo a deletion", "old"), ("purge deleted records", "orders")):
        lines = [line for line in audit if all(part in line for part in (action, "User:operator", f'"topic {topic}"'))]
        expect(len(lines), 1, f"the audit lines that say {action!r} with the user and the topic")


def commands(scenario: Scenario) -> None:
    brokers = scenario.start(AUTHORIZATION)
    brokers.create("orders", 1)
    scenario.fill(brokers, [("orders", 0)] * 10)
    for check in (check_printed_commands, check_questions, check_new_name, check_access):
        check(scenario, brokers)


def since(scenario: Scenario) -> None:
    brokers, ledger = scenario.start(), scenario.ledger
    sq, names = partial(scenario.sq, brokers), ("earlier", "deleted", "reused", "trimmed", "both")
    for name in names:
        brokers.create(name, 3, "retention.ms=-1")
        scenario.fill(brokers, partitions(name) * 2)
    committed = ends(ledger.logs("trimmed"))
    for protocol in PROTOCOLS:
        consume_in_group(brokers, protocol, ledger.logs("trimmed"))
    scenario.fill(brokers, partitions("trimmed"))
    sq("topic delete earlier")
    began = time.time_ns() // 1_000_000 + 1
    sq("group delete classic")
    for line in ("trim trimmed --all --yes", "trim both --all --yes", "delete deleted reused both", "create reused"):
        sq(f"topic {line}")
    state = held(brokers)
    expect_text(sq(f"undo --since={began}").stdout, "classic", "deleted", "reused-new", "trimmed")
    expect(held(brokers), state, "what is held after a dry run")
    sq(f"undo --since={began} --yes")
    expect(held(brokers), [("earlier", "topic", 6)], "what is held")
    expect(topics(brokers), ["both", "deleted", "reused", "reused-new", "trimmed"], "the topics")
    check_records(brokers, ledger.logs(*names[1:]))
    expect_text(sq(f"undo --since={began} --yes").stderr, "nothing that was deleted")

    sq("group reset consumer --to-latest")
    expect_text(sq("group undo consumer").stdout, "nothing was changed")
    sq("group undo consumer --yes")
    sq("group undo consumer --yes", error="no earlier offsets")
    for protocol in PROTOCOLS:
        consume_in_group(brokers, protocol, ledger.logs("trimmed"), committed)


def files_with(brokers: Brokers, text: str) -> list[str]:
    found = []
    for broker in brokers.ports:
        for parent, _, names in os.walk(brokers.data_dir(broker)):
            for path in (Path(parent, name) for name in names):
                with suppress(FileNotFoundError):
                    found += [str(path.relative_to(brokers.directory))] if text.encode() in path.read_bytes() else []
    return found


def write_secrets(scenario: Scenario, brokers: Brokers, topic: str) -> None:
    """Leaves the marker in segments, in files that are kept for reuse, and in a log that partitions share."""
    client, wide = producer(brokers), [(topic, each) for each in range(32)]
    # Without a window, a trim frees its segments for reuse at once.
    brokers.create(topic, len(wide), "segment.bytes=32KiB", "undo.window.ms=0")
    for _ in range(3):
        for _ in range(20):
            scenario.ledger.write(client, [(wide[0], MARKER, 8000)])
        brokers.run("topic", "trim", topic, "--all", "--yes")
    # A cluster reuses no files.
    if brokers.standalone:
        wait_until(lambda: any(path.endswith(".spare") for path in files_with(brokers, MARKER)), "files are recycled")
    brokers.run("topic", "alter", topic, "--delete-config=undo.window.ms")
    for _ in range(4):
        scenario.ledger.write(client, [(each, MARKER, 100) for each in wide])
        scenario.ledger.write(client, [(each, "kept", 100) for each in partitions("kept")])
    shared = [path for path in files_with(brokers, MARKER) if "@journal" in path or "/catalog/" in path]
    expect(bool(shared), True, "whether the journal or the staging log has the marker")


def purge(scenario: Scenario) -> None:
    brokers = scenario.start()
    brokers.create("kept", 3)
    for topic, mistake in (("deleted", ("delete",)), ("trimmed", ("trim", "--all", "--yes"))):
        write_secrets(scenario, brokers, topic)
        brokers.run("topic", *mistake, topic)
        expect([name for name, _, _ in held(brokers)], [topic], "what is held")
        expect(bool(files_with(brokers, MARKER)), True, "whether a file has the held records")
        expect_text(brokers.run("topic", "purge", topic, "--yes"), f"no broker has deleted records of {topic}")
        expect(files_with(brokers, MARKER), [], f"the files with records of {topic}")
        scenario.sq(brokers, f"topic undo {topic} --yes", error=f"nothing of {topic} is held")
    purge_under_writes(scenario, brokers)
    if not brokers.standalone:
        purge_without_a_broker(scenario, brokers)
    members = brokers.live
    brokers.kill(*members)
    brokers.start(*members)
    check_records(brokers, scenario.ledger.logs("kept"))
    expect(files_with(brokers, MARKER), [], "the files with purged records after a restart")


def purge_under_writes(scenario: Scenario, brokers: Brokers) -> None:
    """The trim cuts a batch in the active segment."""
    client, partition, is_over = producer(brokers, {"linger.ms": 100}), ("busy", 0), threading.Event()
    brokers.create("busy", 1)
    scenario.ledger.write(client, [(partition, MARKER, 100)] * 5 + [(partition, "kept", 100)] * 5)

    def write() -> None:
        while not is_over.is_set():
            scenario.ledger.write(client, [(partition, "kept", 100)])

    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        stack.callback(pool.submit(write).result)
        stack.callback(is_over.set)
        brokers.run("topic", "trim", "busy", "--before-offset=5", "--yes")
        brokers.run("topic", "purge", "busy", "--yes")
        expect(files_with(brokers, MARKER), [], "the files with trimmed records of busy")
    with closing(Reader(brokers)) as reader:
        reader.assign({partition: 5})
        reader.check({partition: scenario.ledger.logs("busy")[partition][5:]})


def purge_without_a_broker(scenario: Scenario, brokers: Brokers) -> None:
    write_secrets(scenario, brokers, "missed")
    brokers.run("topic", "delete", "missed")
    down = max(set(brokers.live) - {brokers.wait_healthy()})
    brokers.kill(down)
    failed = scenario.sq(brokers, "topic purge missed --yes --json", error="erasure is not confirmed")
    result = json.loads(failed.stdout)
    expect((result["erased"], {row["broker"] for row in result["remaining"]}), (False, {down}), f"the result {result}")
    expect(
        any(path.startswith(f"broker-{down}/") for path in files_with(brokers, MARKER)), True, "whether files remain"
    )
    brokers.start(down)
    brokers.wait_healthy()
    (again,) = re.findall(r"`(sq topic purge [^`]+)`", failed.stderr)
    scenario.shell(again)
    expect(files_with(brokers, MARKER), [], "the files with records of missed")


def disk_bytes(directory: Path) -> int:
    """Without the journal, which has a limit of its own."""
    total = 0
    for parent, children, names in os.walk(directory):
        children[:] = [name for name in children if name != "@journal"]
        for name in names:
            with suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_blocks * 512
    return total


def bound(by_retention: bool, scenario: Scenario) -> None:
    partition, record_bytes, round_records = ("steady", 0), MIB // 2, 8
    segment, kept, slack = 4 * MIB, 16 * MIB, 64 * MIB
    # Spare files have a limit of their own.
    brokers = scenario.start("spare_segment_bytes = 0\n")
    brokers.create("steady", 1, f"segment.bytes={segment}", f"retention.bytes={kept if by_retention else -1}")
    client, ledger = producer(brokers), scenario.ledger
    # Before a deletion, the live size is a round larger. Retention also keeps the rest of a segment.
    live = kept + round_records * record_bytes + (segment if by_retention else 0)
    # With or without a window, the active segment and its successor are preallocated.
    limits = {each: disk_bytes(brokers.data_dir(each)) + live + slack + 2 * segment for each in brokers.live}

    def is_within_bound() -> bool:
        return all(disk_bytes(brokers.data_dir(each)) <= limit for each, limit in limits.items())

    for _ in range(2 * (live + slack) // (round_records * record_bytes)):
        ledger.write(client, [(partition, "key", record_bytes)] * round_records)
        start = max(0, ends(ledger.logs("steady"))[partition] - kept // record_bytes)
        if by_retention:
            brokers.wait_offsets(EARLIEST, {partition: start - segment // record_bytes}, "retention runs")
        else:
            brokers.run("topic", "trim", "steady", f"--before-offset={start}", "--yes")
        wait_until(is_within_bound, f"the data directories are within {limits} bytes")

    logs, start = ledger.logs("steady"), start_of(brokers, partition)
    brokers.run(
        "topic", *(("alter", "--config=retention.ms=30") if by_retention else ("trim", "--all", "--yes")), "steady"
    )
    brokers.wait_offsets(EARLIEST, ends(logs), "all records are gone")
    brokers.run("topic", "undo", "steady", "--yes")
    first = start_of(brokers, partition)
    expect(0 < first <= start - slack // 2 // record_bytes, True, f"whether offset {first} is well before {start}")
    with closing(Reader(brokers)) as reader:
        reader.assign({partition: first})
        reader.check({partition: logs[partition][first:]})


def backup(scenario: Scenario) -> None:
    bucket, ledger = scenario.directory / "bucket", scenario.ledger
    source = scenario.start(f'remote.url = "{bucket}"\n')
    for topic in ("trimmed", "deleted"):
        source.create(topic, 3, "segment.bytes=8192", "retention.ms=30d")
        scenario.fill(source, partitions(topic) * 10, 1000)
    described, committed = settings(source, "deleted"), ends(ledger.logs("deleted"))
    consume_in_group(source, "classic", ledger.logs("deleted"))
    # The bucket then has some of the records before their deletion, and gets the others while they are held.
    source.run("backup")
    scenario.fill(source, partitions("trimmed", "deleted") * 10, 1000)
    source.run("topic", "trim", "trimmed", "--partition=0", "--before-offset=15", "--yes")
    source.run("topic", "delete", "deleted")
    expected = [("deleted", "topic", 60), ("trimmed", "records", 15)]
    expect(held(source), expected, "what is held")
    expect(json.loads(source.run("backup", "--json"))["complete"], True, "whether the backup is complete")
    source.kill(*source.live)
    for broker in source.ports:
        shutil.rmtree(source.data_dir(broker))

    restored = scenario.brokers("restored", f'remote.url = "{bucket}"\n')
    scenario.shell(f"sq restore {bucket} --data-dir={restored.data_dir(1)}")
    restored.form(scenario.nodes)
    expect((topics(restored), start_of(restored, ("trimmed", 0))), (["trimmed"], 15), "the topics and the start offset")
    expect(held(restored), expected, "what is held after the restore")
    for topic in ("trimmed", "deleted"):
        restored.run("topic", "undo", topic, "--yes")
    check_records(restored, ledger.logs("trimmed", "deleted"))
    expect(settings(restored, "deleted"), described, "the topic's settings")
    consume_in_group(restored, "classic", ledger.logs("deleted"), committed)


def mirror(scenario: Scenario) -> None:
    source, partition = scenario.brokers("source", standalone=True), ("orders", 0)
    source.add()
    source.create("orders", 1, "segment.bytes=8192")
    for _ in range(4):
        scenario.fill(source, [partition] * 5, 1000)
    copy, logs = scenario.start("mirror.quiet_ms = 0\n"), scenario.ledger.logs("orders")
    (scenario.directory / "client.properties").write_text(f"bootstrap.servers={source.bootstrap}\n")
    copy.run("mirror", "create", "old", f"--source-config={scenario.directory / 'client.properties'}")
    wait_until(lambda: topics(copy) == ["orders"], "the mirror has created the topic")
    copy.wait_offsets(LATEST, ends(logs), "the records are copied")

    source.run("topic", "delete", "orders")
    source.create("orders", 1)
    wait_until(lambda: "created anew" in copy.run("mirror", "status", "old"), "the copy has stopped")
    source.run("topic", "undo", "orders", "--swap", "--yes")
    scenario.fill(source, [partition])
    copy.wait_offsets(LATEST, ends(scenario.ledger.logs("orders")), "the copy goes on")

    source.run("topic", "trim", "orders", "--before-offset=12", "--yes")
    copy.wait_offsets(EARLIEST, {partition: 12}, "the copy follows the trim")
    scenario.sq(copy, "topic undo orders --yes", error="sq mirror promote old")
    expect((start_of(copy, partition), held(copy)), (12, [("orders", "records", 12)]), "the state after the refusal")
    copy.run("mirror", "promote", "old", "--yes")
    copy.run("topic", "undo", "orders", "--yes")
    scenario.fill(copy, [partition])
    check_records(copy, scenario.ledger.logs("orders"))


def run(test: Callable[[Scenario], None], nodes: int, options: argparse.Namespace, directory: Path) -> None:
    with Scenario(options.sq, nodes, directory) as scenario:
        test(scenario)


def main() -> int:
    options = argument_parser(__doc__, jobs=2).parse_args()
    tests: dict[str, Callable[[Scenario], None]] = {
        "group": group,
        "commands": commands,
        "since": since,
        "purge": purge,
        "bound trims": partial(bound, False),
        "bound retention": partial(bound, True),
        "backup": backup,
        "mirror": mirror,
    }
    jobs = {
        f"{name} {shape}": partial(run, test, nodes, options)
        for name, test in tests.items()
        for shape, nodes in (("standalone", 1), ("cluster", 3))
    }
    return run_jobs(jobs, options)


if __name__ == "__main__":
    sys.exit(main())
