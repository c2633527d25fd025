"""One of sq-bench's modelled disks, with a volatile write cache."""

import json
import subprocess
from pathlib import Path

from suite.checks import TIMEOUT, CheckFailed


class Disk:
    def __init__(self, sq_bench: Path, file_system: str, path: Path) -> None:
        path.mkdir()
        self.path = path
        command = [str(sq_bench.resolve()), "disk-server", file_system, str(path), "--write-cache"]
        # Ctrl-C must not reach the tools that it runs.
        self._server = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0
        )
        self.counts()

    def close(self) -> None:
        self._server.communicate(timeout=TIMEOUT)

    def _call(self, control: object) -> dict[str, int]:
        assert self._server.stdout
        print(json.dumps(control), file=self._server.stdin, flush=True)
        answer = json.loads(self._server.stdout.readline() or '{"Err": "its server has exited"}')
        if "Err" in answer:
            raise CheckFailed(f"the disk {self.path.name} has failed: {answer['Err']}")
        return answer["Ok"]

    def counts(self) -> dict[str, int]:
        return self._call("Count")

    def hang(self, at_flush: int = 0) -> None:
        self._call({"Hang": {"at_flush": at_flush}})

    def fail(self, containing: str, reads: int = 0, writes: int = 0) -> None:
        self._call({"Fail": {"containing": containing, "reads": reads, "writes": writes}})

    def heal(self) -> None:
        self._call("Heal")

    def power_cycle(self, seed: int, keep_percent: int) -> None:
        """The disk must hang, and its users must have got SIGKILL."""
        self._call({"PowerCycle": {"seed": seed, "keep_percent": keep_percent}})
