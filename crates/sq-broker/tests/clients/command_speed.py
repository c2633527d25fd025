#!/usr/bin/env python3
"""Times `sq produce` and `sq consume` beside kcat, the admin commands on many partitions or topics, and the console's search.

It needs a release build and an idle machine.
"""

import argparse
import json
import statistics
import subprocess
import tempfile
import time
from contextlib import closing
from pathlib import Path
from urllib.parse import urlencode

from suite.checks import expect
from suite.cluster import Cluster
from suite.schema_registry import MockRegistry

FIELDS = {"id": "long", "customer": "string", "city": "string", "amount": "double", "note": "string"}
AVRO = {"type": "record", "name": "Order", "fields": [{"name": name, "type": kind} for name, kind in FIELDS.items()]}
JSON_TYPES = {"long": "integer", "double": "number", "string": "string"}
SCHEMAS = {
    "avsc": json.dumps(AVRO),
    "proto": 'syntax = "proto3"; message Order {'
    + "".join(f"{kind.replace('long', 'int64')} {name} = {n};" for n, (name, kind) in enumerate(FIELDS.items(), 1))
    + "}",
    "json": json.dumps({"type": "object", "properties": {name: {"type": JSON_TYPES[k]} for name, k in FIELDS.items()}}),
}
# Otherwise kcat pauses at the end of a partition, and whenever its queue is full.
KCAT_FLAGS = ("-Xfetch.wait.max.ms=10", "-Xqueued.min.messages=10000000", "-Xqueued.max.messages.kbytes=2097151")
# The `wide` topic has a record in each partition.
PARTITION_COMMANDS = (
    "topic list",
    "topic describe wide",
    "topic segments wide",
    "topic violations",
    "roll log wide",
    "consume wide",
    "consume wide --from -1",
    "consume wide --from @-1h",
    "consume wide --group readers",
    "group reset readers --topic wide --to-earliest",
    "group reset readers --topic wide --to-timestamp -1m",
    "group reset readers --shift-by 1",
    "group describe readers",
    "group list",
    "group undo readers --yes",
    "group delete-offsets readers --topic wide",
    "transaction describe --topic wide",
    "topic alter wide --config segment.ms=1d",
    "cluster status",
    "upgrade",
    "backup",
    "backup --verify",
    "restore --list",
    "restore --topic wide --as restored",
    "topic trim wide --before-time now --yes",
    "topic undo wide --yes",
    "topic delete wide --yes",
    "topic undo wide --yes",
    "topic delete restored --yes",
)
TOPIC_COMMANDS = (
    "topic create NAMES",
    "topic list",
    "topic describe NAMES",
    "consume NAMES --group readers",
    "group reset readers --to-earliest",
    "topic delete NAMES --yes",
    "undo --since -1h",
    "undo --since -1h --yes",
)


def seconds(*command: object, lines: Path | None = None) -> float:
    with (lines or Path("/dev/null")).open("rb") as stdin:
        began = time.monotonic()
        subprocess.run(list(map(str, command)), stdin=stdin, stdout=subprocess.DEVNULL, check=True)
        return time.monotonic() - began


def order(n: int) -> str:
    note = f"leave parcel {n * 7919 % 100_003} at the front desk, and ring twice"
    return json.dumps(dict(zip(FIELDS, (n, f"customer-{n % 9973}", f"city-{n % 97}", n / 8, note), strict=True)))


def time_records(cluster: Cluster, options: argparse.Namespace) -> None:
    """Each round runs every case on new topics, so that a slow minute affects them alike."""
    plain, wrapped = cluster.directory / "plain", cluster.directory / "wrapped"
    lines = [order(n) for n in range(options.lines)]
    plain.write_text("".join(f"{line}\n" for line in lines))
    wrapped.write_text("".join(json.dumps({"value": line}) + "\n" for line in lines))
    flags: dict[str, tuple[str, ...]] = {"kcat": (), "sq": (), "sq --json": ("--json",)}
    for extension, schema in SCHEMAS.items():
        (path := cluster.directory / f"order.{extension}").write_text(schema)
        flags[f"sq with {path.name}"] = (f"--value-schema={path}",)
    rounds: dict[str, list[tuple[float, float, float]]] = {name: [] for name in flags}
    for number in range(options.rounds):
        for case, (name, own) in enumerate(flags.items()):
            topic, as_json = f"t{number}-{case}", "--json"
            cluster.run("topic", "create", topic, f"--partitions={options.partitions or 1}")
            common = (topic, "-b", cluster.bootstrap)
            write: tuple[object, ...] = (cluster.sq, "produce", *common, *own)
            read: tuple[object, ...] = (cluster.sq, "consume", *common, *(flag for flag in own if flag != as_json))
            if name == "kcat":
                write, as_json = ("kcat", "-P", "-t", *common), "-J"
                read = ("kcat", "-C", "-t", *common, "-eq", *KCAT_FLAGS)
            source = wrapped if "--json" in own else plain
            rounds[name].append((seconds(*write, lines=source), seconds(*read), seconds(*read, as_json)))
    print("Median seconds to produce, to consume, and to consume as JSON")
    for name, times in rounds.items():
        print(f"{name:24}", *(f"{statistics.median(column):6.2f}" for column in zip(*times, strict=True)))


def time_partitions(cluster: Cluster, options: argparse.Namespace) -> None:
    count, lines = options.partitions or 10_000, cluster.directory / "lines"
    lines.write_text("".join(json.dumps({"partition": n, "value": order(n)}) + "\n" for n in range(count)))
    for command in (f"topic create wide --partitions {count}", "produce wide --json", *PARTITION_COMMANDS):
        elapsed = seconds(cluster.sq, *command.split(), "-b", cluster.bootstrap, lines=lines)
        print(f"{elapsed:6.2f} s  sq {command}", flush=True)


def time_topics(cluster: Cluster, options: argparse.Namespace) -> None:
    names = " ".join(f"t{number}" for number in range(options.topics))
    for command in TOPIC_COMMANDS:
        elapsed = seconds(cluster.sq, *command.replace("NAMES", names).split(), "-b", cluster.bootstrap)
        print(f"{elapsed:6.2f} s  sq {command}", flush=True)


def search(cluster: Cluster, topic: str, text: str) -> int:
    """Follows the pages to the end, as the console does. Returns the records that were searched."""
    ranges, searched = "", 0
    while True:
        page = json.loads(cluster.get(1, "/api/search?" + urlencode({"name": topic, "value": text, "ranges": ranges})))
        progress = page["partitions"]["0"]
        expect(progress["error"] or progress["decode_error"], None, "the search's error")
        searched += progress["counts"]["searched"]
        if (rest := progress["rest"])["start"] == rest["end"]:
            return searched
        ranges = f"0:{rest['start']}:{rest['end']}"


def time_searches(cluster: Cluster, options: argparse.Namespace) -> None:
    lines, registry = cluster.directory / "lines", options.registry
    lines.write_text("".join(f"{order(n)}\n" for n in range(options.lines)))
    print("Median seconds to search for a word, and for a field with its value")
    for extension, kind in {"": "", "avsc": "AVRO", "proto": "PROTOBUF", "json": "JSON"}.items():
        topic, flags = kind.lower() or "plain", ["-b", cluster.bootstrap]
        if kind:
            registry.register(f"{topic}-value", SCHEMAS[extension], kind)
            flags += [f"--schema-registry={registry.url}", "--encode"]
        cluster.run("topic", "create", topic, "--partitions=1")
        seconds(cluster.sq, "produce", topic, *flags, lines=lines)
        medians = []
        for text in ("nowhere", '"city": "nowhere"'):
            times = []
            for _ in range(options.rounds):
                began = time.monotonic()
                expect(search(cluster, topic, text), options.lines, "the records searched")
                times.append(time.monotonic() - began)
            medians.append(statistics.median(times))
        print(f"{topic:24}", *(f"{median:6.2f}" for median in medians), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    jobs = {"records": time_records, "partitions": time_partitions, "topics": time_topics, "searches": time_searches}
    parser.add_argument("job", choices=jobs)
    parser.add_argument("--sq", type=Path, required=True, help="binary under test")
    parser.add_argument("--brokers", type=int, default=1)
    parser.add_argument("--partitions", type=int, help="default: 1 for records, and 10,000 for partitions")
    parser.add_argument("--topics", type=int, default=2_000)
    parser.add_argument("--lines", type=int, default=500_000, help="of records and searches")
    parser.add_argument("--rounds", type=int, default=5, help="of records and searches")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, MockRegistry() as options.registry:
        (bucket := Path(name, "bucket")).mkdir()
        config = {
            "partitions": f'remote.url = "file://{bucket}"',
            "searches": f'schema_registry.url = "{options.registry.url}"',
        }.get(options.job, "")
        flags = ("--http", "127.0.0.1:0") if options.job == "searches" else ()
        with closing(Cluster(options.sq, Path(name), config, standalone=options.brokers == 1, flags=flags)) as cluster:
            cluster.form(options.brokers)
            jobs[options.job](cluster, options)


if __name__ == "__main__":
    main()
