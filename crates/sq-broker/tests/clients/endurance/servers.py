"""The secured cluster of a run, with its disks, its bucket and the source of its mirror."""

import base64
import logging
import secrets
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from suite import s3
from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.cluster import Cluster
from suite.metrics import Metrics
from suite.secured import CERTIFICATE_RECIPE, PEER_TLS

BROKERS = (1, 2, 3, 4)
ADMIN, APPLICATION, LIMITED = "admin", "application", "limited"
RETENTION_CHECKS = "retention_check_interval_ms = 5000\n"
# The intervals and the undo window are short and the spare files few, so that everything levels off within one cycle.
CONFIG = f"""
{RETENTION_CHECKS}
auto_create_topics = false
spare_segment_bytes = "16MiB"
undo.window_ms = 5000
http = {{ listen = "127.0.0.1:0", tls = true }}
tls = {{ cert_file = "broker.pem", key_file = "broker.key" }}
security = {{ authorization = true, bootstrap_password_file = "admin.password" }}
remote = {{ url = "{s3.URL}", upload_interval_ms = "10s", manifest_interval_ms = "10s", delete_delay_ms = "15s" }}
[group]
share_auto_offset_reset = "earliest"
share_delivery_count_limit = 1000
share_record_lock_duration_ms = "10s"
{PEER_TLS}
"""


@contextmanager
def modelled_disk(sq_bench: Path, file_system: str, mount_point: Path) -> Iterator[None]:
    log = mount_point.with_suffix(".log")
    with log.open("wb") as output:
        # The disk must outlive its broker, so Ctrl-C must not reach it.
        process = subprocess.Popen(
            [sq_bench.resolve(), "disk", mount_point, f"--disk={file_system}"],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        wait_until(lambda: process.poll() is not None or "is mounted" in log.read_text(), "a disk is mounted")
        if process.poll() is None:
            yield
        if process.poll() is not None:
            raise CheckFailed(f"{mount_point.name} has failed: {log.read_text()}")
    finally:
        process.terminate()
        process.wait(TIMEOUT)


class Brokers(Cluster):
    """Clients, peers and scrapes all use TLS and log in. The users share one password."""

    def __init__(self, sq: Path, directory: Path, bucket: s3.S3Server, memory_mib: int) -> None:
        subprocess.run(["bash", "-ec", CERTIFICATE_RECIPE], cwd=directory, capture_output=True, check=True)
        (directory / "cluster.secret").write_text(secrets.token_hex(16))
        self._ca, self._password_file = directory / "ca.pem", directory / "admin.password"
        self._password = self._password_file.read_text().strip()
        self._https = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=self._ca)))
        config = f'limits.memory_bytes = "{memory_mib}MiB"{CONFIG}'
        super().__init__(bucket.wrap(sq, bucket.root), directory, config, listeners=("SASL_SSL",))

    def address(self, broker: int, listener: str = "SASL_SSL") -> str:
        return super().address(broker, listener)

    def disk(self, broker: int | str) -> Path:
        return self.directory / f"disk-{broker}"

    def data_dir(self, broker: int | str) -> Path:
        return self.disk(broker) / "data"

    def run(self, *words: object, broker: int | None = None) -> str:
        login = f"--tls-ca={self._ca}", f"--sasl-username={ADMIN}", f"--sasl-password-file={self._password_file}"
        return super().run(*words, *login, f"--timeout-ms={TIMEOUT:.0f}s", broker=broker)

    def set_up(self) -> None:
        for broker in BROKERS:
            self.start(broker, flags=(f"--join={self.peer_address(1)}" if self.live else "--bootstrap-cluster",))
        self.wait_healthy()
        for user in (APPLICATION, LIMITED):
            self.run("user", "add", user, f"--password-file={self._password_file}")
            resources = "--topic=*", "--group=*", "--transactional-id=*"
            self.run("acl", "add", f"--allow-principal=User:{user}", "--producer", "--consumer", *resources)

    def client(self, user: str = APPLICATION) -> dict[str, Any]:
        return {
            "bootstrap.servers": ",".join(map(self.address, BROKERS)),
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self._ca),
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": user,
            "sasl.password": self._password,
            "reconnect.backoff.max.ms": 1000,
            "logger": logging.getLogger(user),
        }

    def scrape(self, broker: int) -> Metrics:
        url = self.wait_output(broker, r"(?m)^console .*?(http\S+)\n")
        login = base64.b64encode(f"{ADMIN}:{self._password}".encode()).decode()
        request = Request(f"{url}/metrics", headers={"Authorization": f"Basic {login}"})
        with self._https.open(request, timeout=TIMEOUT) as response:
            text = response.read().decode()
        self._file(broker, ".metrics").write_text(text)
        return Metrics(text)


def process_status(pid: int) -> dict[str, int]:
    """The numbers in /proc/PID/status. Sizes are in KiB, and absent once the process has exited."""
    rows = map(str.split, Path(f"/proc/{pid}/status").read_text().splitlines())
    return {row[0].rstrip(":"): int(row[1]) for row in rows if row[1:] and row[1].isdigit()}
