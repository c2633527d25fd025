"""Checks that sq/docs/contributing/protocol.md matches differences.toml and sq-protocol's table of APIs.

This reads the table as text, so that it needs no build. differential.py checks the versions against a running broker.
"""

import argparse
import difflib
import re
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
PAGE = "sq/docs/contributing/protocol.md"
DIFFERENCES = "crates/sq-broker/tests/clients/differences.toml"
API_TABLE = "crates/sq-protocol/src/table.rs"
COMMAND = "python3 .ci/protocol_reference.py --write"
FIRST_PRIVATE_KEY = int.from_bytes(b"sq")
# A difference is listed under the area in which it is first seen.
SECTIONS = {
    "Records": ["records"],
    "Topics and the cluster": ["topics", "cluster"],
    "Settings": ["settings", "defaults", "quotas_settings_oauth"],
    "Consumer groups": ["groups", "group_offsets", "consumer_groups"],
    "Transactions": ["transactions"],
    "Share groups": ["share_groups", "dead_letters"],
    "Security": ["security"],
    "Old request versions": ["old_versions"],
}
TEMPLATE = """\
# Protocol reference

<!-- Do not edit. `{command}` generates this page from differences.toml. -->

This page is for authors of clients and tools. [Compatibility](../compatibility.md) has what most applications need.

## APIs

sq advertises these versions. It refuses Produce below version 3, and advertises those versions only because librdkafka
does not compress otherwise. It also has unadvertised APIs for its own commands.

| Key | API | Versions |
|---|---|---|
{apis}

## APIs and versions that only Kafka has

| APIs and versions | Reason |
|---|---|
{unserved}

## Responses that differ from Kafka's

[A test](testing.md#comparison-with-kafka) sends the same requests to a standalone sq broker and to Kafka. It accepts
only these differences. Versions that Kafka 4 removed are compared with Kafka 3.9.
{differences}

## Differences that the test does not cover

{not_compared}
"""

Entry = dict[str, Any]


def version_range(low: int, high: int) -> str:
    return str(low) if low == high else f"{low}\u2013{high}"


def list_item(text: str) -> str:
    return textwrap.fill(f"- {text}", 120, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)


def api_rows() -> Iterator[str]:
    for name, key, low, high in re.findall(r"(\w+) = (\d+), (\d+)\.\.=(\d+),", (ROOT / API_TABLE).read_text()):
        if int(key) < FIRST_PRIVATE_KEY:
            # As in `ApiId::advertised`.
            yield f"| {key} | {name} | {version_range(0 if name == 'Produce' else int(low), int(high))} |"


def unserved_row(entry: Entry) -> str:
    apis = (f"{api} {version_range(min(versions), max(versions))}" for api, versions in entry["versions"].items())
    return f"| {', '.join(apis)} | {entry['reason']} |"


def difference_lines(entries: list[Entry]) -> Iterator[str]:
    if unknown := {entry["seen"][0]["area"] for entry in entries}.difference(*SECTIONS.values()):
        sys.exit(f"add the areas {sorted(unknown)} to SECTIONS in {__file__}")
    for heading, areas in SECTIONS.items():
        yield f"\n### {heading}\n"
        for entry in entries:
            if entry["seen"][0]["area"] in areas:
                yield list_item(f"{entry['text']} *Reason:* {entry['reason']}")


def render() -> str:
    listed = tomllib.loads((ROOT / DIFFERENCES).read_text())
    return TEMPLATE.format(
        command=COMMAND,
        apis="\n".join(api_rows()),
        unserved="\n".join(map(unserved_row, listed["unserved"])),
        differences="\n".join(difference_lines(listed["difference"])),
        not_compared="\n".join(map(list_item, listed["not_compared"])),
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="regenerate the page")
    options = parser.parse_args()
    page, expected = ROOT / PAGE, render()
    if options.write:
        page.write_text(expected)
    elif (found := page.read_text()) != expected:
        print(*difflib.unified_diff(found.splitlines(), expected.splitlines(), PAGE, "expected", lineterm=""), sep="\n")
        sys.exit(f"{PAGE} is out of date; run `{COMMAND}`")


if __name__ == "__main__":
    main()
