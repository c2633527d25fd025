"""Brokers with a listener of every protocol, using the certificates of the manual's quick start."""

import contextlib
import os
import re
import subprocess
from pathlib import Path

from .checks import PANIC, TIMEOUT, CheckFailed
from .clients import ROOT
from .cluster import Cluster

MANUAL = re.findall(r"```\w+\n(.*?)```", (ROOT / "sq/docs/security.md").read_text(), re.DOTALL)
CERTIFICATE_RECIPE, QUICK_START_CONFIG, QUICK_START_COMMANDS = MANUAL[:3]
LISTENERS = ("SASL_SSL", "MUTUAL", "SASL_PLAINTEXT", "PLAINTEXT")
ADMIN_LOGIN = "--sasl-username admin --sasl-password-file admin.password"
ADMIN = f"--tls-ca ca.pem {ADMIN_LOGIN}"
CONFIG = """
listener_protocols = "MUTUAL:SSL"
tls = { cert_file = "broker.pem", key_file = "broker.key", ca_file = "ca.pem", client_auth = "required" }
[security]
authorization = true
super_users = ["User:CN=client"]
bootstrap_user = "admin"
bootstrap_password_file = "admin.password"
"""
PEER_TLS = """
[cluster]
secret_file = "cluster.secret"
tls = { cert_file = "broker.pem", key_file = "broker.key", ca_file = "ca.pem" }
"""


class Secured(contextlib.ExitStack):
    """Runs brokers and commands in `directory`, and kills the brokers on exit."""

    def __init__(self, sq: Path, directory: Path, standalone: bool = True) -> None:
        super().__init__()
        self.directory = directory
        self.brokers = Cluster(sq, directory, standalone=standalone, steady=True, listeners=())
        self.callback(self.brokers.close)
        (directory / "sq").symlink_to(sq.resolve())
        self.shell(CERTIFICATE_RECIPE)

    def address(self, listener: str = "SASL_SSL", node: int = 1) -> str:
        return self.brokers.address(node, listener)

    def config(self, node: int = 1, listeners: tuple[str, ...] = LISTENERS) -> str:
        return f"listeners = {[f'{name}://{self.address(name, node)}' for name in listeners]}{CONFIG}"

    def start(self, config: str = "", node: int = 1, flags: str = "", log: str = "info") -> None:
        self.brokers.config.write_text(config or self.config(node))
        self.brokers.variables["SQ_LOG"] = log
        self.brokers.start(node, flags=tuple(flags.split()))

    def log(self) -> str:
        return self.brokers.log(1)

    def shell(self, script: str, listener: str = "SASL_SSL", error: str = "") -> str:
        """Returns the output. The script must succeed, or fail with the text `error`."""
        variables = {"PATH": f"{self.directory}:{os.environ['PATH']}", "SQ_BOOTSTRAP": self.address(listener)}
        result = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.directory,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        if bool(result.returncode) != bool(error) or error not in result.stderr or PANIC in result.stderr:
            raise CheckFailed(f"{script}: expected {error or 'success'}, got exit {result.returncode}\n{result.stderr}")
        return result.stdout

    def login(self, user: str = "admin", password: str = "", mechanism: str = "SCRAM-SHA-256") -> dict[str, str]:
        """librdkafka's settings for SASL_SSL."""
        return {
            "bootstrap.servers": self.address(),
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self.directory / "ca.pem"),
            "sasl.mechanism": mechanism,
            "sasl.username": user,
            "sasl.password": password or (self.directory / f"{user}.password").read_text().strip(),
        }

    def properties(self, settings: dict[str, str], java: bool = False) -> str:
        """Writes a client properties file and returns its path."""
        settings = dict(settings)
        if java:
            module = "plain.Plain" if settings["sasl.mechanism"] == "PLAIN" else "scram.Scram"
            options = " ".join(f'{name}="{settings.pop(f"sasl.{name}")}"' for name in ("username", "password"))
            settings["sasl.jaas.config"] = f"org.apache.kafka.common.security.{module}LoginModule required {options};"
            settings |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": settings.pop("ssl.ca.location")}
        path = self.directory / "client.properties"
        path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        return str(path)
