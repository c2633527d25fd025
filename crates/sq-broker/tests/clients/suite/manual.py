"""Reads the manual's recipes, so that the tests run what it prints."""

import re

from .clients import ROOT


def code_blocks(page: str, heading: str) -> list[str]:
    """The blocks under a heading, up to the next one."""
    section = (ROOT / "sq/docs" / page).read_text().split(f"## {heading}\n")[1].split("\n##")[0]
    return re.findall(r"(?ms)^```\w+\n(.*?)^```", section)
