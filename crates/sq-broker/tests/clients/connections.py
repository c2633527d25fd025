#!/usr/bin/env python3
"""Changes secrets and certificates between brokers under checked load."""

import json
import shutil
import subprocess
import sys
from argparse import Namespace as Options
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from suite import releases
from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.clients import ROOT
from suite.cluster import Cluster
from suite.jobs import argument_parser, run_jobs
from suite.traffic import TOPIC, Load

BROKERS = (1, 2, 3)
NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
CA_CONFIG = """[ca]
default_ca = ca
database = index
new_certs_dir = .
rand_serial = yes
default_md = sha256
copy_extensions = copy
policy = policy
[policy]
commonName = supplied
"""


class Peers(ExitStack):
    """Three brokers under load, each with its own files for peer TLS."""

    def __init__(self, sq: Path, directory: Path) -> None:
        super().__init__()
        self.cluster = Cluster(sq, directory, "group.log_partitions = 1", steady=True, flags=("--http=127.0.0.1:0",))
        self.callback(self.cluster.close)

    def shell(self, script: str) -> None:
        subprocess.run(["sh", "-ec", script], cwd=self.cluster.directory, capture_output=True, check=True)

    def issue(self, broker: int, ca: str, seconds: int = 86400) -> None:
        end = datetime.now(UTC) + timedelta(seconds=seconds)
        self.shell(f""": > index
            openssl req -new {NEW_KEY} -subj /CN=peer -keyout next -out request -addext subjectAltName=IP:127.0.0.1
            openssl ca -config ca.conf -batch -notext -cert {ca}.pem -keyfile {ca}.key -in request \
                -enddate {end:%y%m%d%H%M%SZ} >> next
            mv next peer-{broker}.pem""")

    def start(self, broker: int, *flags: str) -> None:
        tls = (f"--set=cluster.tls.cert_file=peer-{broker}.pem", f"--set=cluster.tls.ca_file=ca-{broker}.pem")
        self.cluster.start(broker, flags=(*tls, *(flags or ["--secret-file=secret"])))

    def form(self) -> Load:
        directory = self.cluster.directory
        (directory / "ca.conf").write_text(CA_CONFIG)
        self.shell("openssl rand -hex 32 > secret")
        for ca in ("old", "new"):
            self.shell(f"openssl req -x509 {NEW_KEY} -subj /CN={ca} -keyout {ca}.key -out {ca}.pem")
        for broker in BROKERS:
            shutil.copy(directory / "old.pem", directory / f"ca-{broker}.pem")
            self.issue(broker, "old")
            role = f"--join={self.cluster.peer_address(1)}" if broker > 1 else "--bootstrap-cluster"
            self.start(broker, role, "--secret-file=secret")
        self.cluster.wait_healthy()
        load = self.enter_context(closing(Load(self.cluster)))
        load.wait_progress()
        self.cluster.run("topic", "alter", TOPIC, "--config=segment.bytes=1MiB")
        return load

    def wait_metric(self, broker: int, line: str) -> None:
        wait_until(lambda: line in self.cluster.metrics(broker).splitlines(), f"broker {broker} reports {line}")

    def wait_safe(self, broker: int) -> None:
        self.cluster.run("cluster", "safe-to-stop", f"--wait={TIMEOUT:.0f}s", broker=broker)

    def check_refused(self, broker: int, cause: str) -> None:
        command = [str(self.cluster.sq), "cluster", "safe-to-stop", "--json", "-b", self.cluster.address(broker)]
        check = json.loads(subprocess.run(command, capture_output=True, timeout=TIMEOUT, check=False).stdout)
        messages = [reason["message"] for reason in check["reasons"] if reason["kind"] == "connection"]
        if check["safe"] or not any(cause in message for message in messages):
            raise CheckFailed(f"expected a refusal with {cause!r}, got {check}")

    def roll_out(self, load: Load, *flags: str) -> None:
        for broker in BROKERS:
            self.wait_safe(broker)
            self.cluster.stop(broker)
            self.start(broker, *flags)
            self.wait_metric(broker, "sq_ready 1")
            load.wait_progress()


def secret(options: Options, directory: Path) -> None:
    section = (ROOT / "sq/docs/security.md").read_text().partition("# Changing the cluster secret")[2]
    commands = section.partition("\n#")[0].split("`")[1::2]
    with Peers(options.sq, directory) as peers:
        load = peers.form()
        peers.shell(next(command for command in commands if command.startswith("openssl")))
        both, only_new = (command.split() for command in commands if command.startswith("--secret-file"))
        peers.roll_out(load, *both)
        peers.roll_out(load, *only_new)
        load.finish()


def forgotten_ca(options: Options, directory: Path) -> None:
    with Peers(options.sq, directory) as peers:
        load = peers.form()
        for broker in (1, 2):
            peers.shell(f"cat new.pem >> ca-{broker}.pem")
            peers.issue(broker, "new")
        peers.wait_metric(3, "sq_unreachable_peers 2")
        for broker in (1, 2):
            peers.check_refused(broker, "trusted CA")
        peers.wait_safe(3)
        peers.cluster.stop(3)
        peers.shell("cat new.pem >> ca-3.pem")
        peers.start(3)
        peers.wait_metric(1, "sq_unreachable_peers 0")
        peers.wait_safe(1)
        load.wait_progress()
        load.finish()


def expired_certificate(options: Options, directory: Path) -> None:
    with Peers(options.sq, directory) as peers:
        load = peers.form()
        # The brokers connect with it first, so a resumed session would hide its expiry.
        peers.issue(3, "old", seconds=15)
        peers.wait_metric(1, "sq_unreachable_peers 1")
        peers.check_refused(2, "expired")
        peers.wait_safe(3)
        peers.issue(3, "old")
        peers.wait_safe(2)
        load.finish()


def mixed_versions(options: Options, directory: Path) -> None:
    old = releases.binary(options.releases, releases.LATEST)
    with Peers(old, directory) as peers:
        load = peers.form()
        for binary in (options.sq.resolve(), old):
            peers.cluster.sq = binary
            peers.roll_out(load)
        load.finish()


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--releases", type=Path, default=ROOT / "target/releases", help=releases.HELP)
    options = parser.parse_args()
    tests = (secret, forgotten_ca, expired_certificate, mixed_versions)
    return run_jobs({test.__name__: partial(test, options) for test in tests}, options)


if __name__ == "__main__":
    sys.exit(main())
