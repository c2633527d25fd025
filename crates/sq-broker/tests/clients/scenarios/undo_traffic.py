"""A topic is deleted and swapped back while Java and librdkafka applications with default settings keep running."""

import json
import re
from functools import partial

from suite import kafka
from suite.clients import HERE, PYTHON

from .java_program import JavaProgram
from .stage import Program, Stage, check_equal

PROGRAM = JavaProgram("traffic", "SqTraffic", (*kafka.LOGGING, f"org.apache.kafka:kafka-clients:{kafka.VERSION}"))
PROTOCOLS = ("classic", "consumer")


def values(program: Program, event: str) -> list[str]:
    return re.findall(rf"(?m)^{event} (.+)\n", program.log.read_text(errors="replace"))


def has_read(program: Program, due: set[str]) -> bool:
    return due <= set(values(program, "read"))


def has_committed(stage: Stage, group: str) -> bool:
    """Whether the group has an offset in every partition."""
    if group not in stage.command("group", "list"):
        return False
    rows = json.loads(stage.command("group", "describe", group, "--json"))["partitions"]
    return sum(row["committed"] is not None for row in rows) == 3


def run(stage: Stage) -> None:
    stage.command("config", "set", "auto_create_topics=true")
    stage.topic("create", "orders", {}, "--partitions=3")
    programs = {f"java-{each}": PROGRAM.start(stage, each) for each in PROTOCOLS}
    script = HERE / "programs" / "traffic.py"
    programs |= {f"librdkafka-{p}": stage.start("traffic", PYTHON, script, stage.bootstrap, p) for p in PROTOCOLS}

    def acknowledged() -> set[str]:
        return {value for program in programs.values() for value in values(program, "acked")}

    def stored(topic: str) -> set[str]:
        return set(stage.command("consume", topic).split())

    def have_written(new: set[str]) -> bool:
        return all(any(value.startswith(name) for value in new) for name in programs)

    stage.wait(lambda: all(has_committed(stage, name) for name in programs), "every group has committed")
    # A new group starts at the end, so it must get only the records from here on.
    early = stored("orders")
    stage.wait(lambda: have_written(acknowledged() - early), "every producer has written")
    before = acknowledged()
    stage.command("topic", "delete", "orders")
    stage.wait(lambda: "orders" in stage.command("topic", "list").split(), "a producer has created the topic again")
    stage.wait(lambda: len(stored("orders")) > 50, "the new topic has records")

    said = stage.command("topic", "undo", "orders", "--swap", "--yes")
    check_equal("the new topic's name in the output", ["orders-new" in said], [True])
    returned = stored("orders")
    check_equal("the earlier records that are missing", sorted(before - returned), [])
    stage.wait(lambda: have_written(stored("orders") - returned), "every producer writes to the topic that returned")
    due = stored("orders") - early
    for name, program in programs.items():
        stage.wait(partial(has_read, program, due), f"{name} has read every record")
    lost = acknowledged() - stored("orders") - stored("orders-new")
    check_equal("the acknowledged records that are in no topic", sorted(lost), [])
