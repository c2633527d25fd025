"""Checks that the public API is exactly sq/public-api/released/ plus sq/public-api/unreleased.txt.

A line is `PATH DECLARATION | PROPERTY | ...`. Gaining a line or a property is compatible; losing one is a break. A line
never says where its item is defined, so moving an item behind a re-export changes nothing.
"""

import argparse
import difflib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
# In dependency order: an item that two crates export is described under the first.
PROMISED = ["sq_sim", "sq_storage", "sq_roll"]
UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone"}
FORMAT_VERSION = 61
# JSON output is unstable. Setting RUSTC_BOOTSTRAP for all of cargo would rebuild the dependencies.
RUSTDOC = """#!/bin/sh
RUSTC_BOOTSTRAP=1 exec rustdoc "$@" -Z unstable-options --output-format=json --document-hidden-items --cap-lints=allow
"""

Json = Any
# An item's kind and defining path, which are the same in every crate's JSON.
Key = tuple[str, ...]
# The properties of each `PATH DECLARATION`.
Api = dict[str, set[str]]


def document(source: Path) -> dict[str, Json]:
    """Returns the rustdoc JSON of each promised library of a workspace."""
    output = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=source)
    metadata = json.loads(output)
    docs = Path(metadata["target_directory"], "doc")
    for name in PROMISED:
        # Cargo skips a crate whose HTML is up to date.
        (docs / name / "index.html").unlink(missing_ok=True)
        (docs / f"{name}.json").unlink(missing_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        wrapper = Path(directory, "rustdoc")
        wrapper.write_text(RUSTDOC)
        wrapper.chmod(0o755)
        command = ["cargo", "doc", "--quiet", "--locked", "--no-deps", "--lib", "--features=net,mutants"]
        command += [f"--package={name.replace('_', '-')}" for name in PROMISED]
        subprocess.run(command, cwd=source, env=os.environ | {"RUSTDOC": str(wrapper)}, check=True)
    crates = {name: json.loads((docs / f"{name}.json").read_bytes()) for name in PROMISED}
    if any(crate["format_version"] != FORMAT_VERSION for crate in crates.values()):
        print(f"warning: this script was written for rustdoc JSON format {FORMAT_VERSION}", file=sys.stderr)
    return crates


def tagged(value: Json) -> tuple[str, Json]:
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def joined(parts: Iterable[str], before: str = "", after: str = "", separator: str = ", ") -> str:
    text = separator.join(part for part in parts if part)
    return text and before + text + after


def is_hidden(item: Json) -> bool:
    return {"other": "#[doc(hidden)]"} in item["attrs"]


class Crate:
    """One crate's JSON. Writes its types without module paths, parameter names or lifetimes other than 'static."""

    def __init__(self, name: str, data: Json, canonical: dict[Key, str]) -> None:
        self.index = {int(number): item for number, item in data["index"].items()}
        self.keys: dict[int, Key] = {int(number): (at["kind"], *at["path"]) for number, at in data["paths"].items()}
        # A private module has no path, but a glob can re-export its items.
        for number, item in self.index.items():
            if "module" in item["inner"]:
                self.keys.setdefault(number, ("module", name, str(number)))
        self.canonical = canonical
        self.mentioned: list[Key] = []

    def visible(self, ids: Iterable[int | None]) -> list[Json]:
        return [self.index[number] for number in ids if number in self.index and not is_hidden(self.index[number])]

    def path(self, path: Json) -> str:
        key = self.keys.get(path["id"], ("private", "", path["path"]))
        self.mentioned.append(key)
        return self.canonical.get(key, key[-1]).split("::")[-1] + self.text(path["args"])

    def bounds(self, bounds: Json, before: str = "") -> str:
        return joined(sorted(set(map(self.text, bounds))), before, separator=" + ")

    def signature(self, sig: Json) -> str:
        inputs = (
            self.text(of).replace("Self", name) if name == "self" else self.text(of) for name, of in sig["inputs"]
        )
        return f"({', '.join(inputs)}){joined([self.text(sig['output'])], ' -> ')}"

    def generics(self, generics: Json) -> str:
        """Writes a bound the same way whether it is inline or in a where clause."""
        bounds: dict[str, Json] = {}
        defaults = {}
        for param in generics["params"]:
            kind, value = tagged(param["kind"])
            if kind != "lifetime" and not value.get("is_synthetic"):
                bounds[param["name"]] = value["bounds"] if kind == "type" else [value["type"]]
                defaults[param["name"]] = joined([self.text(value["default"])], " = ")
        for kind, value in map(tagged, generics["where_predicates"]):
            if kind == "bound_predicate" and self.bounds(value["bounds"]):
                name = self.text(value["type"])
                bounds[name] = bounds.get(name, []) + value["bounds"]
        return joined((name + self.bounds(of, ": ") + defaults.get(name, "") for name, of in bounds.items()), "<", ">")

    def text(self, node: Json) -> str:
        """Writes a type, a bound or generic arguments."""
        if node is None or isinstance(node, str):
            return node or ""
        match tagged(node):
            case "generic" | "primitive", name:
                return str(name)
            case "lifetime" | "outlives", name:
                return "'static" if name == "'static" else ""
            case "resolved_path", path:
                return self.path(path)
            case "type" | "equality", inner:
                return self.text(inner)
            case "const" | "constant", value:
                return str(value["expr"])
            case "tuple", types:
                return f"({', '.join(map(self.text, types))})"
            case "slice", inner:
                return f"[{self.text(inner)}]"
            case "array", array:
                return f"[{self.text(array['type'])}; {array['len']}]"
            case "borrowed_ref" | "raw_pointer" as kind, to:
                sign = "*" if kind == "raw_pointer" else "&'static " if to["lifetime"] == "'static" else "&"
                return sign + "mut " * to["is_mutable"] + self.text(to["type"])
            case "function_pointer", function:
                return "fn" + self.signature(function["sig"])
            case "dyn_trait", dyn:
                return joined(sorted(self.path(bound["trait"]) for bound in dyn["traits"]), "dyn ", separator=" + ")
            case "impl_trait" | "constraint", bounds:
                return self.bounds(bounds, "impl ")
            case "trait_bound", bound:
                return "?" * (bound["modifier"] == "maybe") + self.path(bound["trait"])
            case "use", captures:
                return f"use<{joined(capture.get('param', '') for capture in captures)}>"
            case "qualified_path", path:
                return f"{self.text(path['self_type'])}::{path['name']}{self.text(path['args'])}"
            case "angle_bracketed", args:
                bindings = [f"{each['name']} = {self.text(each['binding'])}" for each in args["constraints"]]
                return joined([*map(self.text, args["args"]), *bindings], "<", ">")
            case "parenthesized", args:
                return self.signature({"inputs": [("", of) for of in args["inputs"]], "output": args["output"]})
        raise ValueError(f"cannot write {node}; add a case to Crate.text")

    def members(self, item: Json, shape: Json) -> tuple[str, list[Json]]:
        """Names every member of an exhaustive type in its declaration, so that a new member is a break."""
        kind, value = tagged(shape)
        ids = value if kind == "tuple" else (value or {}).get("fields", (value or {}).get("variants", []))
        members = self.visible(ids)
        stripped = isinstance(value, dict) and (value.get("has_stripped_fields") or value.get("has_stripped_variants"))
        if stripped or len(members) < len(ids) or "non_exhaustive" in item["attrs"]:
            return " {..}", members
        return f" {{{', '.join(sorted(member['name'] for member in members))}}}" if value is not None else "", members

    def describe(self, path: str, item: Json, context: str = "") -> Iterator[tuple[str, set[str]]]:
        """Yields an item's line, then those of its fields, variants or trait items."""
        kind, inner = tagged(item["inner"])
        generics = self.generics(inner["generics"]) if kind != "macro" and "generics" in inner else ""
        properties: dict[str, bool] = {}
        members: list[Json] = []
        if kind == "function":
            qualifiers = "".join(f"{word} " for word in ("async", "unsafe") if inner["header"][f"is_{word}"])
            text = f"{qualifiers}fn{generics}{self.signature(inner['sig'])}"
            properties = {"const": inner["header"]["is_const"]}
        elif kind in ("struct", "enum", "union", "variant"):
            names, members = self.members(item, inner.get("kind", item["inner"]))
            text = kind + generics + names + joined([(inner.get("discriminant") or {}).get("value", "")], " = ")
            if kind == "variant" and "tuple" in inner["kind"] and names != " {..}":
                text, members = f"variant({joined(self.text(m['inner']['struct_field']) for m in members)})", []
        elif kind == "trait":
            members = self.visible(inner["items"])
            bodies = {self.index[number]["name"]: tagged(self.index[number]["inner"]) for number in inner["items"]}
            default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}
            required = sorted(name for name, (of, body) in bodies.items() if not body[default[of]])
            text = f"trait{generics}{self.bounds(inner['bounds'], ': ')} requires {{{joined(required)}}}"
            properties = {"dyn": inner["is_dyn_compatible"]}
        elif kind == "struct_field":
            text = f"field {self.text(inner)}"
        elif kind in ("type_alias", "assoc_type"):
            text = (
                f"type{generics}{self.bounds(inner.get('bounds', []), ': ')}{joined([self.text(inner['type'])], ' = ')}"
            )
        elif kind in ("constant", "assoc_const", "static"):
            text = f"{'static' if kind == 'static' else 'const'} {self.text(inner['type'])}"
        else:
            text = kind
        yield f"{path} {text}{context}", {name for name, holds in properties.items() if holds}
        for member in members:
            yield from self.describe(f"{path}::{member['name']}", member)


class Workspace:
    """Walks the promised crates' modules, following re-exports into any crate of the workspace."""

    def __init__(self, crates: dict[str, Json], released: Api) -> None:
        self.canonical: dict[Key, str] = {}
        self.crates = {name: Crate(name, data, self.canonical) for name, data in crates.items()}
        self.items = {
            key: crate.index[number]
            for name, crate in self.crates.items()
            for number, key in crate.keys.items()
            if key[1] == name and number in crate.index
        }
        self.paths = [found for name in PROMISED for found in self.walk(name, ("module", name), ())]
        # A released choice stays, so that a new path or a rename only adds a line.
        kept = {line.split()[0] for line in released if line.split()[1] != "="}

        def rank(found: tuple[str, Key]) -> tuple[bool, int, bool, int, str]:
            parts = found[0].split("::")
            return found[0] not in kept, PROMISED.index(parts[0]), parts[-1] != found[1][-1], len(parts), found[0]

        for path, key in sorted(self.paths, key=rank):
            if key in self.items:
                self.canonical.setdefault(key, path)

    def exports(self, module: Key, globbing: tuple[Key, ...] = ()) -> Iterator[tuple[str, Key]]:
        if module not in self.items:
            yield "*", module
            return
        crate, inner = self.crates[module[1]], tagged(self.items[module]["inner"])[1]
        children = crate.visible(inner.get("items", inner.get("variants")))
        children = [child for child in children if child["visibility"] in ("public", "default")]
        uses = [child["inner"]["use"] for child in children if "use" in child["inner"]]
        named = [(child["name"], crate.keys[child["id"]]) for child in children if child["name"]]
        named += [(use["name"], crate.keys[use["id"]]) for use in uses if not use["is_glob"]]
        yield from named
        for source in (crate.keys[use["id"]] for use in uses if use["is_glob"]):
            if source not in globbing:
                yield from (found for found in self.exports(source, (*globbing, module)) if found[0] not in dict(named))

    def walk(self, path: str, module: Key, parents: tuple[Key, ...]) -> Iterator[tuple[str, Key]]:
        for name, key in self.exports(module):
            if key in self.items and key[0] != "module" and is_hidden(self.items[key]):
                continue
            if key[1] in self.crates and key not in self.items:
                raise LookupError(f"{path}::{name} re-exports {key}, which is missing from the JSON")
            yield f"{path}::{name}", key
            if key[0] == "module" and key in self.items and key not in parents:
                yield from self.walk(f"{path}::{name}", key, (*parents, module))

    def api(self) -> Api:
        api: Api = {}
        for path, key in self.paths:
            if key not in self.items:
                api[f"{path} = {key[1]}::{key[-1]}"] = set()
            elif key[0] != "module" and self.canonical[key] != path:
                api[f"{path} = {self.canonical[key]}"] = set()
            else:
                api.update(self.crates[key[1]].describe(path, self.items[key]))
        declarations = {
            line.split()[0]: line for line in api if line.split()[1].startswith(("struct", "enum", "trait"))
        }
        # An impl can be in another crate than its type.
        for crate in self.crates.values():
            for block in crate.visible(crate.index):
                if (impl := block["inner"].get("impl")) and not impl["blanket_impl"] and not impl["is_negative"]:
                    self.add_impl(api, declarations, crate, impl)
        # A signature can expose a type that has no public path.
        unnamed = {key for crate in self.crates.values() for key in crate.mentioned} & set(self.items)
        unnamed -= set(self.canonical)
        for key in unnamed:
            self.canonical[key] = f"{key[1] if key[1] in PROMISED else PROMISED[-1]}::_::{key[-1]}"
            self.paths.append((self.canonical[key], key))
        return self.api() if unnamed else api

    def add_impl(self, api: Api, declarations: dict[str, str], crate: Crate, impl: Json) -> None:
        start = len(crate.mentioned)
        target, trait = crate.text(impl["for"]), crate.path(impl["trait"]) if impl["trait"] else ""
        keys, crate.mentioned = crate.mentioned[start:], crate.mentioned[:start]
        ours = [self.canonical.get(key, "") for key in keys if key[1] in self.crates or key[0] == "private"]
        owners = [path for path in ours if path in declarations]
        if not owners or not all(ours) or trait in UNSTABLE_TRAITS:
            return
        owner, items = owners[0], crate.visible(impl["items"])
        parameters = [param["name"] for param in impl["generics"]["params"] if "lifetime" not in param["kind"]]
        is_plain = target == owner.split("::")[-1] + joined(parameters, "<", ">")
        suffix = "" if is_plain else f" for {target}"
        if trait:
            types = sorted(
                (item["name"], item["inner"]["assoc_type"]) for item in items if "assoc_type" in item["inner"]
            )
            bindings = joined((f"{name} = {crate.text(of['type'])}" for name, of in types), " {", "}")
            api[declarations[owner]].add(trait + suffix + bindings)
            return
        generics = crate.generics(impl["generics"])
        context = "" if is_plain and generics in declarations[owner] else f" in impl{generics}{suffix}"
        for item in items:
            api.update(crate.describe(f"{owner}::{item['name']}", item, context))


def lines(api: Api) -> list[str]:
    return [" | ".join([line, *sorted(api[line])]) + "\n" for line in sorted(api)]


def minus(api: Api, other: Api) -> Api:
    return {line: has - other.get(line, set()) for line, has in api.items() if line not in other or has - other[line]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="rewrite unreleased.txt")
    parser.add_argument("--source", type=Path, default=ROOT, metavar="DIR", help="the checkout to list")
    parser.add_argument("--out", type=Path, metavar="DIR", help="write each crate's whole list here and check nothing")
    args = parser.parse_args()
    unreleased = ROOT / "sq/public-api/unreleased.txt"
    rows = [row for file in ROOT.glob("sq/public-api/released/*.txt") for row in file.read_text().splitlines()]
    released = {line: set(properties) for line, *properties in (row.split(" | ") for row in rows)}
    api = Workspace(document(args.source), released).api()
    if args.out:
        args.out.mkdir(parents=True, exist_ok=True)
        for name in PROMISED:
            text = "".join(line for line in lines(api) if line.startswith(f"{name}::"))
            (args.out / f"{name.replace('_', '-')}.txt").write_text(text)
        return 0
    added, removed = lines(minus(api, released)), lines(minus(released, api))
    if args.write:
        unreleased.write_text("".join(added))
    diff = "".join(difflib.unified_diff(unreleased.read_text().splitlines(True), added, "unreleased.txt", "source"))
    if diff:
        print(f"{diff}\nThe public API changed. Make new items private or #[doc(hidden)], or promise them with")
        print("`python3 .ci/public_api.py --write` and commit sq/public-api/unreleased.txt.")
    if removed:
        print("".join(f"-{line}" for line in removed) + "\nThese released items are gone or changed.")
        print("Restore them, or edit the released lists and put the upgrade step in sq/CHANGELOG.md.")
    return 1 if diff or removed else 0


if __name__ == "__main__":
    sys.exit(main())
