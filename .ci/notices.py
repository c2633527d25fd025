"""Writes DEPENDENCIES.txt and THIRD-PARTY-LICENSES.txt for the sq binary of one target."""

import argparse
import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path
from typing import Any

NOTICE = re.compile(r"(?i)(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.(rs|py|sh|c|h)$)")
RULE = "=" * 100


def cargo(*arguments: str) -> str:
    return subprocess.run(["cargo", *arguments, "--locked"], stdout=subprocess.PIPE, text=True, check=True).stdout


def dependencies(target: str) -> list[dict[str, Any]]:
    """`cargo metadata` alone would add the dependencies of tests and of the other workspace members."""
    selection = ["--package=sq-broker", f"--target={target}", "--edges=normal"]
    used = {tuple(line.split()[:2]) for line in cargo("tree", *selection, "--prefix=none").splitlines()}
    packages = json.loads(cargo("metadata", "--format-version=1", "--all-features"))["packages"]
    return [each for each in packages if each["source"] and (each["name"], f"v{each['version']}") in used]


def notices(package: dict[str, Any]) -> list[str]:
    """Searches the whole crate, because C libraries inside it have licences of their own."""
    files = sorted(Path(package["manifest_path"]).parent.rglob("*"))
    texts = [file.read_text(errors="replace").strip() for file in files if file.is_file() and NOTICE.match(file.name)]
    authors = ", ".join(package["authors"]) or "its authors"
    return texts or [f"Published by {authors} under {package['license']}, without a licence file."]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", help="a Rust target, such as x86_64-unknown-linux-gnu")
    parser.add_argument("directory", type=Path)
    options = parser.parse_args()
    rows = [("Name", "Version", "Licence", "Source")]
    rows.append(("Rust standard library", "-", "MIT OR Apache-2.0", "https://github.com/rust-lang/rust"))
    users = defaultdict(list)
    for package in dependencies(options.target):
        rows.append((package["name"], package["version"], package["license"], package["repository"] or "-"))
        for text in dict.fromkeys(notices(package)):
            users[text].append(f"{package['name']} {package['version']}")
    (options.directory / "DEPENDENCIES.txt").write_text("".join("\t".join(row) + "\n" for row in rows))
    sections = ["\n".join([RULE, *names, RULE, "", text, "", ""]) for text, names in users.items()]
    (options.directory / "THIRD-PARTY-LICENSES.txt").write_text("".join(sections))


if __name__ == "__main__":
    main()
