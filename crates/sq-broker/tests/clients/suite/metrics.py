"""Reads a scrape. A missing series fails the test, so that renaming a metric cannot disable a check."""

from .checks import CheckFailed


class Metrics(dict[str, float]):
    """Each series is there by its full name, and adds to the entry of its metric's bare name.

    `series` has only the full names.
    """

    def __init__(self, text: str = "") -> None:
        super().__init__()
        samples = [line.rsplit(" ", 1) for line in text.splitlines() if line.startswith("sq_")]
        self.series = {series: float(value) for series, value in samples}
        for series, value in samples:
            for name in {series, series.partition("{")[0]}:
                self[name] = self.get(name, 0) + float(value)

    def __missing__(self, name: str) -> float:
        raise CheckFailed(f"the series {name} is missing")

    def rise(self, name: str, earlier: Metrics) -> int:
        """`earlier` is the last scrape of the same process, or empty."""
        return max(0, int(self[name]) - int(earlier.get(name, 0)))
