"""A distributed Connect worker with exactly-once sources, driven through its REST API."""

import json
import re
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from suite.checks import TIMEOUT, CheckFailed
from suite.clients import HERE, TOOLS

from .stage import COMPACT_SOON, Stage

INTERNAL_TOPICS = {"config": "connect-configs", "offset": "connect-offsets", "status": "connect-status"}
SETTINGS = {
    "group.id": "connect",
    "listeners": "http://127.0.0.1:0",
    "exactly.once.source.support": "enabled",
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "org.apache.kafka.connect.storage.StringConverter",
    "consumer.isolation.level": "read_committed",
    "offset.storage.partitions": "2",
    "status.storage.partitions": "2",
    "offset.flush.interval.ms": "500",
    # Scanning the jars for plugins is slow.
    "plugin.discovery": "service_load",
    # A new worker takes over soon after its predecessor was killed.
    "scheduled.rebalance.max.delay.ms": "0",
    "consumer.session.timeout.ms": "10000",
} | {
    f"{store}.storage.{key}": value
    for store, topic in INTERNAL_TOPICS.items()
    for key, value in ({"topic": topic, "replication.factor": "-1"} | COMPACT_SOON).items()
}
JAVA = (
    "java",
    "-Xms256m",
    "-Xmx512m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    f"-Dlog4j.configuration={(HERE / 'programs' / 'log4j.properties').as_uri()}",
)


class Worker:
    def __init__(self, stage: Stage, *plugins: str) -> None:
        """`plugins` are the class paths of further connectors."""
        self._stage = stage
        properties = stage.directory / "worker.properties"
        settings = SETTINGS | {"bootstrap.servers": stage.bootstrap}
        properties.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        java = (*JAVA, "-cp", ":".join((f"{TOOLS}/connect/lib/*", *plugins)))
        self.program = stage.start("worker", *java, "org.apache.kafka.connect.cli.ConnectDistributed", properties)
        stage.wait(lambda: "Kafka Connect started" in self.program.log.read_text(), "the worker has started")
        self._address = re.findall(r"advertising URL http://([\d.:]+)", self.program.log.read_text())[0]
        stage.wait(lambda: self._request("GET", "health") is not None, "the worker is healthy")

    def _request(self, method: str, path: str, body: object = None) -> Any:
        """Returns None if the worker is not ready for the request, or does not know the connector yet."""
        data = None if body is None else json.dumps(body).encode()
        request = Request(f"http://{self._address}/{path}", data, {"Content-Type": "application/json"}, method=method)
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
                return json.load(response)
        except HTTPError as error:
            if error.code in (404, 409, 503) or path == "health":
                return None
            raise CheckFailed(f"{method} {path}: {error.code} {error.read().decode()}") from None

    def configure(self, connector: str, settings: dict[str, str]) -> None:
        """Creates or changes a connector, and waits until its task runs with the new settings."""
        started = f"{connector}|task-0] Instantiated task {connector}-0"
        starts = self.program.log.read_text().count(started)
        path = f"connectors/{connector}/config"
        self._stage.wait(lambda: self._request("PUT", path, settings), f"{connector} is configured")
        self._stage.wait(
            lambda: self.is_running(connector) and self.program.log.read_text().count(started) > starts,
            f"{connector} runs",
        )

    def is_running(self, connector: str) -> bool:
        """Whether this worker runs the connector and its task. Fails if either has failed."""
        status = self._request("GET", f"connectors/{connector}/status")
        parts = [status["connector"], *status["tasks"]] if status else []
        for part in parts:
            if part["state"] == "FAILED":
                raise CheckFailed(f"{connector} failed: {part['trace'][:2000]}")
        return [(part["state"], part["worker_id"]) for part in parts] == [("RUNNING", self._address)] * 2

    def wait_running(self, *connectors: str) -> None:
        self._stage.wait(lambda: all(map(self.is_running, connectors)), f"{' and '.join(connectors)} run")
