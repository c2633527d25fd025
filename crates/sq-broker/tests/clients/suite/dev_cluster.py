"""Presents an `sq dev` cluster to `run.py` as its broker."""

import json
from pathlib import Path
from typing import Any, Self

from .broker import Broker
from .deployment import Deployment


class DevCluster(Broker):
    def __init__(self, sq: Path, directory: Path, nodes: int) -> None:
        # The cells require the exact order, which a producer without idempotence loses when its leader moves.
        self._deployment = Deployment(sq, directory, nodes, steady=True)
        super().__init__(str(sq), self._deployment.data_dir, directory / "sq.log")
        self.port, self.address = self._deployment.port, self._deployment.bootstrap

    def __getstate__(self) -> dict[str, Any]:
        """Worker processes use the cluster but do not control it."""
        return self.__dict__ | {"_deployment": None}

    def start(self, *_: Any, **__: Any) -> Self:
        self._deployment.start()
        return self

    def stop(self, *_: Any, **__: Any) -> None:
        self._deployment.stop()
        self.check_no_panic()

    def kill(self) -> None:
        self._deployment.kill()

    def discard(self) -> None:
        self._deployment.kill()

    def check_alive(self) -> None:
        self._deployment.check_alive()

    def segments(self, topic: str, partition: int = 0) -> int:
        chain = json.loads(self.tool("topic", "segments", topic, "--json", "--bootstrap", self.address))
        return len(chain["partitions"][partition]["segments"])
