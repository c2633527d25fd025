#!/usr/bin/env python3
"""Sends the same seeded request sequences to sq and to Apache Kafka, and compares the responses.

Fails on a difference that differences.toml does not list, such as an API or a newer version that sq lacks. Without
filters, it also fails on a listed difference that is gone, on an API that was not compared at its lowest and highest
version, and on a wrong version in the protocol reference.
"""

import argparse
import importlib
import pkgutil
import random
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from comparison import areas, known, pair
from comparison.run import Broker
from comparison.steps import Sequence, Step
from suite import kafka
from suite.checks import find_panic
from suite.clients import TOOLS
from suite.jobs import scratch_directory

MAX_SHRUNK = 3


@dataclass
class Report:
    passed: int = 0
    failed: int = 0
    shrunk: int = 0
    compared: list[tuple[str, int]] = field(default_factory=list)
    listed: set[known.Claim] = field(default_factory=set)
    printed: set[known.Difference] = field(default_factory=set)

    def check(self, name: str, errors: list[str]) -> None:
        self.passed, self.failed = self.passed + (not errors), self.failed + bool(errors)
        if errors:
            print(f"{name}: FAILED", *errors, sep="\n  ", flush=True)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", nargs="*", help="run only sequences whose `area: name` matches one of these regexes")
    parser.add_argument("--area", action="append", help="run only this module of comparison/areas")
    parser.add_argument("--sq", type=Path, default=TOOLS.parent / "release" / "sq", help="binary under test")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=3, help="random sequences of each kind; 100 is a long run")
    parser.add_argument("--jobs", type=int, default=4, help="sequences to run in parallel")
    parser.add_argument("--install", action="store_true", help="only fetch the Kafka brokers")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--verbose", action="store_true", help="print every response")
    return parser.parse_args()


def select(names: list[str], options: argparse.Namespace) -> dict[tuple[str, int], dict[str, Sequence]]:
    """The sequences by Kafka version and number of brokers, and by name."""
    selected: dict[tuple[str, int], dict[str, Sequence]] = {}
    for area in names:
        module = importlib.import_module(f"{areas.__name__}.{area}")
        for sequence in module.sequences(random.Random(f"{area} {options.seed}"), options.rounds):
            name = f"{area}: {sequence.name}"
            if re.search("|".join(options.filters), name):
                subject = (getattr(module, "KAFKA", kafka.VERSION), getattr(module, "BROKERS", 1))
                of_version = selected.setdefault(subject, {})
                if of_version.setdefault(name, sequence) is not sequence:
                    raise ValueError(f"two sequences are named {name}")
    return selected


def compare(brokers: pair.Pair, sequences: dict[str, Sequence], options: argparse.Namespace, report: Report) -> None:
    outcomes: dict[str, pair.Outcome] = {}
    for alone, jobs in ((False, options.jobs), (True, 1)):
        batch = {name: each.steps for name, each in sequences.items() if each.alone == alone}
        with ThreadPoolExecutor(jobs) as pool:
            outcomes.update(zip(batch, pool.map(brokers.compare, batch.values()), strict=True))
    for name, outcome in outcomes.items():
        report.compared += outcome.compared
        report.listed |= outcome.listed
        new = [(at, each) for at, each in outcome.unlisted if each not in report.printed]
        errors = [f"step {at}: {each}" for at, each in new] or ["as above"] * bool(outcome.unlisted)
        report.printed.update(each for _, each in new)
        if new and not options.no_shrink and report.shrunk < MAX_SHRUNK:
            report.shrunk += 1
            errors.append("The first difference needs only these steps:")
            for step in brokers.shrink(sequences[name].steps, *new[0]):
                text = f"{step.api} v{step.version}, {step.case!r}: {step.body}" if isinstance(step, Step) else step
                errors.append(f"  {text!s:.600}")
        report.check(name, errors)


def advertised(broker: Broker) -> dict[str, tuple[int, int]]:
    names = {key: name for name, key in broker.protocol.keys.items()}
    rows = broker.call("ApiVersions", 3, {"ClientSoftwareName": "test", "ClientSoftwareVersion": "1"})["ApiKeys"]
    return {names[row["ApiKey"]]: (row["MinVersion"], row["MaxVersion"]) for row in rows}


def main() -> int:
    options = parse_arguments()
    if options.install:
        for version in (kafka.VERSION, kafka.OLD_VERSION):
            kafka.class_path(version)
        return 0
    every_area = [module.name for module in pkgutil.iter_modules(areas.__path__) if not module.name.startswith("_")]
    names = options.area or every_area
    patterns = known.load()
    report, versions = Report(), dict[str, tuple[int, int]]()
    directory = scratch_directory("differential")
    for (version, brokers), sequences in select(names, options).items():
        with pair.start(options.sq, version, brokers, directory / f"{version}-{brokers}") as (reference, sq):
            compare(pair.Pair(reference, sq, patterns, options.verbose), sequences, options, report)
            # An older Kafka has another name for some APIs.
            if (version, brokers) == (kafka.VERSION, 1):
                versions = advertised(sq)
                report.check("newest versions", known.lag_errors(advertised(reference), versions))
    if panic := find_panic(directory):
        report.check("log", [panic])
    if not options.filters:
        if options.area:
            # Other areas may show the rest of a pattern.
            patterns = [each for each in patterns if each.area in names and not each.claims() & report.listed]
        gone = {claim for each in patterns for claim in each.claims()} - report.listed
        report.check("listed differences", sorted(f"{key} {glob!r} not seen: {each}" for each, key, glob in gone))
    if not options.filters and not options.area:
        missing = sorted({(api, end) for api, ends in versions.items() for end in ends} - set(report.compared))
        report.check("coverage", [f"not compared: {api} v{version}" for api, version in missing])
        report.check("protocol reference", known.version_errors(versions))
    print(f"seed {options.seed}: compared {len(report.compared)} responses")
    if report.failed:
        print(f"logs and data: {directory}")
    else:
        shutil.rmtree(directory)
    print(f"{report.passed} passed, {report.failed} failed")
    return 0 if report.compared and not report.failed else 1


if __name__ == "__main__":
    sys.exit(main())
