"""Copies the manual into a release's directory, without a dead link: `pack_manual.py DIRECTORY`."""

import re
import subprocess
import sys
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# They keep their paths, so that the manual's links and recipes work.
FILES = (
    ".github/SECURITY.md",
    "LICENSE",
    "README.md",
    "crates/sq-config/src/example.toml",
    "diagrams",
    "sq/CHANGELOG.md",
    "sq/deploy/grafana",
    "sq/deploy/helm/sq/values.yaml",
    "sq/deploy/sq.service",
    "sq/docs",
    "sq/monitoring",
)
LINK = re.compile(r"!?\[(?P<text>[^\[\]]*)\]\((?P<file>[^)#\s:]+)(?:#[^)\s]*)?\)")


def unlink_if_missing(page: Path, missing: list[str], link: re.Match[str]) -> str:
    if (page.parent / link["file"]).exists():
        return link[0]
    missing.append(link["file"])
    return link["text"]


def main() -> int:
    directory = Path(sys.argv[1])
    names = subprocess.check_output(["git", "ls-files", "--", *FILES], cwd=ROOT, text=True).splitlines()
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes((ROOT / name).read_bytes())
    status = 0
    for page in (directory / name for name in names if name.endswith(".md")):
        missing: list[str] = []
        page.write_text(LINK.sub(partial(unlink_if_missing, page, missing), page.read_text("utf-8")), "utf-8")
        # A contributor has the source, but a user needs every file that a page links to.
        if missing and page.parent == directory / "sq/docs":
            print(f"{page.name} links to {', '.join(missing)}; add that to FILES in {__file__}", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
