"""A standalone broker or an `sq dev` cluster, started and stopped as a whole."""

import contextlib
import os
import re
import signal
from pathlib import Path
from typing import Self

from .checks import TIMEOUT
from .cluster import NO_SLOW_BROKERS, Cluster


class Deployment:
    """Keeps `data`, `sq.toml`, `sq.out` and `sq.log` in `directory`. `steady` is that of `Cluster`."""

    def __init__(
        self,
        sq: Path,
        directory: Path,
        nodes: int = 1,
        config: str = "",
        flags: tuple[str, ...] = (),
        steady: bool = False,
    ) -> None:
        self.sq, self.directory, self.nodes = sq.resolve(), directory, nodes
        self._must_pause = steady and nodes > 1
        config = f"{NO_SLOW_BROKERS}\n{config}" if self._must_pause else config
        # `sq dev` is one process too, so it takes the place of the standalone broker.
        self._cluster = Cluster(sq, directory, config, standalone=True, flags=flags)
        self.data_dir = self._cluster.data_dir(1)
        self.port, self.bootstrap = self._cluster.listener_port(1), self._cluster.address(1)

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._cluster.close()

    def start(self) -> None:
        if self.nodes == 1:
            self._cluster.start(1)
            return
        self._cluster.processes[1] = self._cluster.spawn(1, "dev", f"--nodes={self.nodes}", f"--base-port={self.port}")
        self._cluster.wait_output(1, "ready\n")
        if self._must_pause:
            self._cluster.run("cluster", "balance", "pause")
            self._must_pause = False

    def check_alive(self) -> None:
        self._cluster.check_alive()

    def kill(self) -> None:
        """Sends SIGKILL to every broker."""
        if self.nodes > 1 and self._cluster.live:
            for pid in re.findall(r"(?m)^broker \d+ pid (\d+)", self._cluster.output(1)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            # `sq dev` gets SIGTERM so that it waits for its brokers to release their locks and ports.
            self._cluster.processes[1].terminate()
            self._cluster.processes[1].wait(TIMEOUT)
        self._cluster.kill(*self._cluster.live)

    def stop(self) -> None:
        """Sends SIGTERM and requires exit code 0."""
        self.check_alive()
        if self._cluster.live:
            self._cluster.stop(1)
