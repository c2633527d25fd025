"""Reads the manual's recipes, so that the tests run what it prints."""

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"


def code_blocks(page: str, heading: str) -> list[str]:
    section = (DOCS / page).read_text().split(f"# {heading}\n")[1].split("\n##")[0]
    return re.findall(r"(?ms)^```\w+\n(.*?)^```", section)
