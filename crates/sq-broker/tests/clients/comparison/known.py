"""The list of accepted differences, and the checks of API versions."""

import re
import tomllib
from dataclasses import dataclass

from suite.checks import CheckFailed
from suite.clients import HERE, ROOT

PAGE = ROOT / "sq/docs/contributing/protocol.md"


@dataclass(frozen=True)
class Difference:
    api: str
    version: str
    case: str
    field: str
    kafka: str
    sq: str

    def __str__(self) -> str:
        values = f"Kafka has {self.kafka:.300}, and sq has {self.sq:.300}"
        return f"{self.api} v{self.version}, {self.case!r}, {self.field}: {values}"


@dataclass(frozen=True)
class Pattern:
    """One `[[difference.seen]]` table."""

    text: str
    area: str
    globs: tuple[tuple[str, tuple[str, ...]], ...]
    # The brokers' states differ from here on, so the rest of the sequence is not compared.
    ends_sequence: bool

    def matches(self, difference: Difference) -> bool:
        # No wildcard accepts a closed connection or a timeout from sq.
        if difference.field == "Failure" and difference.sq != "none" and "Failure" not in dict(self.globs)["field"]:
            return False
        return all(any(_fits(glob, getattr(difference, key)) for glob in globs) for key, globs in self.globs)

    def claims(self, difference: Difference | None = None) -> set[Claim]:
        """The APIs, cases and fields that every run must see, or those of them that `difference` shows."""
        return {
            (self, key, glob)
            for key, globs in self.globs
            for glob in globs
            if key in ("api", "case", "field") and not glob.startswith("random")
            if difference is None or _fits(glob, getattr(difference, key))
        }

    def __str__(self) -> str:
        return ", ".join(f"{key} = {list(globs)}" for key, globs in self.globs)


Claim = tuple[Pattern, str, str]


def _fits(glob: str, value: str) -> bool:
    return bool(re.fullmatch(re.escape(glob).replace(r"\*", ".*"), value, re.DOTALL))


def _words(text: str) -> str:
    return " ".join(text.split())


def load() -> list[Pattern]:
    patterns = []
    for entry in tomllib.loads((HERE / "differences.toml").read_text())["difference"]:
        if entry.keys() != {"text", "reason", "seen"} or not all(entry.values()):
            raise CheckFailed(f"a difference needs exactly a text, a reason and where it is seen: {entry}")
        for seen in entry["seen"]:
            area, ends_sequence = seen.pop("area", ""), seen.pop("ends_sequence", False)
            if not area or not {"api", "field"} <= seen.keys() <= Difference.__annotations__.keys():
                raise CheckFailed(f"expected area, api, field, and at most version, case, kafka and sq: {seen}")
            globs = ((key, tuple(map(str, each if isinstance(each, list) else [each]))) for key, each in seen.items())
            patterns.append(Pattern(_words(entry["text"]), area, tuple(globs), ends_sequence))
    return patterns


def version_errors(advertised: dict[str, tuple[int, int]]) -> list[str]:
    """The page's table of APIs must have the versions that sq advertises."""
    table = PAGE.read_text().partition("\n## APIs\n")[2].partition("\n## ")[0]
    entries = re.findall(r"\| (\w+) \| (\d+)(?:\u2013(\d+))? \|", table)
    page = {api: (int(low), int(high or low)) for api, low, high in entries}
    wrong = sorted(api for api in page | advertised if page.get(api) != advertised.get(api))
    return [f"{api}: {PAGE.name} has {page.get(api)}, and sq advertises {advertised.get(api)}" for api in wrong]


def lag_errors(kafka: dict[str, tuple[int, int]], sq: dict[str, tuple[int, int]]) -> list[str]:
    """`[[unserved]]` must list exactly the versions that Kafka has beyond sq's newest, and the APIs that sq lacks."""
    listed = set[tuple[str, int]]()
    for entry in tomllib.loads((HERE / "differences.toml").read_text())["unserved"]:
        if entry.keys() != {"versions", "reason"} or not all(entry.values()):
            raise CheckFailed(f"an unserved entry needs exactly its versions and a reason: {entry}")
        listed.update((api, version) for api, versions in entry["versions"].items() for version in versions)
    lacking = {
        (api, version)
        for api, (low, high) in kafka.items()
        for version in range(sq[api][1] + 1 if api in sq else low, high + 1)
    }
    errors = [f"sq lacks {api} v{version}; serve it, or list it as unserved" for api, version in lacking - listed]
    errors += [f"{api} v{version} is listed as unserved, but sq is not behind" for api, version in listed - lacking]
    return sorted(errors)
