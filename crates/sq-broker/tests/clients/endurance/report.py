"""Collects what a run has done and what has failed, so that one failure hides no other."""

import contextlib
import threading
import traceback
from collections import Counter
from collections.abc import Iterator

from suite.checks import CheckFailed


class Report:
    """Any thread may use it."""

    def __init__(self) -> None:
        self.phase = "start"
        self.work: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._examples: dict[str, str] = {}
        self._repeats: Counter[str] = Counter()

    def count(self, work: str, amount: int = 1) -> None:
        with self._lock:
            self.work[work] += amount

    def fail(self, kind: str, example: object) -> None:
        """Keeps only the first example of each kind in each phase."""
        with self._lock:
            key = f"{self.phase}: {kind}"
            if key not in self._examples:
                self._examples[key] = str(example)
                print(f"    failure in {key}: {example}", flush=True)
            self._repeats[key] += 1

    @contextlib.contextmanager
    def catching(self, kind: str) -> Iterator[None]:
        try:
            yield
        except CheckFailed as error:
            self.fail(kind, error)
        except Exception:  # noqa: BLE001 (the run goes on)
            self.fail(kind, traceback.format_exc())

    def failures(self) -> list[str]:
        with self._lock:
            return [f"{key} ({self._repeats[key]}x): {example}" for key, example in self._examples.items()]
