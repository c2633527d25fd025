"""Brokers with a listener of every protocol, using the certificates of the manual's quick start."""

import contextlib
import os
import re
import subprocess
from pathlib import Path

from .clients import ROOT
from .deployment import TIMEOUT, CheckFailed, reserve_ports, wait_until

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

    def __init__(self, sq: Path, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self._ports: dict[int, int] = {}
        (directory / "sq").symlink_to(sq.resolve())
        self.shell(CERTIFICATE_RECIPE)

    def address(self, listener: str = "SASL_SSL", node: int = 1) -> str:
        if node not in self._ports:
            self._ports[node], guard = reserve_ports()
            self.enter_context(guard)
        return f"127.0.0.1:{self._ports[node] + (*LISTENERS, 'peer').index(listener)}"

    def config(self, node: int = 1, listeners: tuple[str, ...] = LISTENERS) -> str:
        return f"listeners = {[f'{name}://{self.address(name, node)}' for name in listeners]}{CONFIG}"

    def start(self, config: str = "", node: int = 1, flags: str = "", log: str = "info") -> subprocess.Popen[bytes]:
        (self.directory / f"{node}.toml").write_text(config or self.config(node))
        command = f"./sq serve --config {node}.toml --data-dir data-{node} {flags}".split()
        with (self.directory / f"{node}.log").open("wb") as out:
            variables = os.environ | {"SQ_LOG": log}
            process = subprocess.Popen(command, cwd=self.directory, env=variables, stdout=out, stderr=out)
        self.enter_context(process)
        self.callback(process.kill)
        wait_until(lambda: "sq listens" in self.log(node) or process.poll() is not None, "sq is ready")
        if process.poll() is not None:
            raise CheckFailed(self.log(node))
        return process

    def log(self, node: int = 1) -> str:
        return (self.directory / f"{node}.log").read_text(errors="replace")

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
        if bool(result.returncode) != bool(error) or error not in result.stderr:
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
