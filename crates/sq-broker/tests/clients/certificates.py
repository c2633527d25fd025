#!/usr/bin/env python3
"""Tests the files of keytool and openssl with Java's client, and with sq's commands, mirrors and broker."""

import base64
import contextlib
import os
import re
import shutil
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from suite import kafka, keystores, maven
from suite.checks import wait_until
from suite.clients import HERE
from suite.cluster import Cluster
from suite.command import run_sq
from suite.jobs import argument_parser, run_jobs
from suite.keystores import KEY, LOGIN, NO_HOST_CHECK, OWN, STORE, TRUST, VARIABLES, login, store

HTTP = ("--http=127.0.0.1:0",)
SECRETS = re.compile(f"{STORE}|{KEY}|{LOGIN}")
ADMIN = f'username="admin" password="{LOGIN}";'


def java_class_path() -> str:
    libraries = maven.fetch("certificates", (*kafka.LOGGING, f"org.apache.kafka:kafka-clients:{kafka.VERSION}"))
    return maven.compile_program([HERE / "programs/SqConnects.java"], libraries)


class Site(contextlib.ExitStack):
    """A copy of the files, and the processes that use them."""

    def __init__(self, sq: Path, directory: Path, files: Path) -> None:
        super().__init__()
        self.binary, self.directory = sq.resolve(), directory
        self.files = Path(shutil.copytree(files, directory / "files"))
        (self.files / "secrets").write_text(f"store={STORE}\n")
        self.source = self.cluster("source", listeners=())
        self.mutual, self.sasl = (f"localhost:{self.source.listener_port(1, n)}" for n in ("MUTUAL", "SASL_SSL"))
        self._java: subprocess.Popen[str] | None = None

    def cluster(self, name: str, standalone: bool = True, listeners: tuple[str, ...] = ("PLAINTEXT",)) -> Cluster:
        cluster = Cluster(self.binary, self.directory / name, standalone=standalone, listeners=listeners, flags=HTTP)
        cluster.variables |= VARIABLES
        self.callback(cluster.close)
        return cluster

    def tls(self, section: str, cas: str) -> str:
        names = {"cert": "current", "ca": cas, "key_password": "key.password"}
        names |= {"cert_password": "store.password", "ca_password": "store.password"}
        return "".join(f'{section}.{key}_file = "{self.files / name}"\n' for key, name in names.items())

    def install(self, name: str, target: str = "current") -> None:
        Path(shutil.copy(self.files / name, self.files / "next")).replace(self.files / target)

    def serve(self, name: str) -> None:
        """Starts or restarts the source with this key store."""
        self.source.kill(*self.source.processes)
        self.install(name)
        self.source.config.write_text(
            f'listeners = "SSL://{self.mutual},SASL_SSL://{self.sasl}"\nsecurity.bootstrap_password = "{LOGIN}"\n'
            f'{self.tls("tls", "all-cas.pem")}tls.client_auth = "required"\n'
        )
        self.source.start(1)

    def target(self) -> Cluster:
        target = self.cluster("target")
        target.variables["SQ_LOG"] = "info,sq_mirror=debug"
        target.add()
        return target

    def properties(self, name: str, lines: str) -> Path:
        path = self.files / f"{name}.properties"
        path.write_text(
            f"bootstrap.servers={self.mutual}\nsecurity.protocol=SSL\n{lines}".replace("@", str(self.files))
        )
        return path

    def sq(self, *words: object, error: str = "") -> str:
        """Returns all output. The command must succeed, or fail with a match of `error`."""
        result = run_sq(self.binary, *words, fails=bool(error), cwd=self.directory, variables=VARIABLES)
        output = result.stdout + result.stderr
        assert re.search(error, output) and not SECRETS.search(output), (words, output)
        return output

    def connect(self, path: Path, error: str = "") -> str:
        return self.sq("topic", "list", "--command-config", path, error=error)

    def mirror(self, target: Cluster, path: Path, error: str = "") -> str:
        return self.sq("mirror", "create", "m", "--source-config", path, "-b", target.bootstrap, error=error)

    def java(self, path: Path) -> str:
        if not self._java:
            command = [*maven.JAVA, "-cp", java_class_path(), "SqConnects"]
            log, pipe = self.enter_context((self.directory / "java.log").open("w")), subprocess.PIPE
            env = os.environ | VARIABLES
            java = subprocess.Popen(command, cwd=self.files, env=env, stdin=pipe, stdout=pipe, stderr=log, text=True)
            self._java = self.enter_context(java)
        assert self._java.stdout
        print(path, file=self._java.stdin, flush=True)
        return self._java.stdout.readline().strip()

    def expiry(self, name: str) -> int:
        end = subprocess.check_output(["openssl", "x509", "-noout", "-enddate", "-in", self.files / name], text=True)
        return ssl.cert_time_to_seconds(end.strip().removeprefix("notAfter="))


def expiries(cluster: Cluster, use: str, headers: dict[str, str] | None = None) -> dict[str, int]:
    pattern = rf'(?m)^sq_certificate_expiry_timestamp_seconds{{use="{use}".*role="(\w+)",subject="CN=(.*?)".* (\d+)$'
    return {f"{role} {name}": int(time) for role, name, time in re.findall(pattern, cluster.metrics(1, headers))}


def clients(site: Site) -> None:
    site.serve("ec.p12")
    target, cases = site.target(), keystores.accepted_by_java(site.files, site.sasl)
    verdicts = {name: site.java(site.properties(name, lines)) for name, lines in cases.items()}
    assert set(verdicts.values()) == {"ok"}, [each for each in verdicts.items() if each[1] != "ok"]
    for name, lines in (cases | keystores.ALSO_ACCEPTED).items():
        path = site.properties(name, lines)
        for output in (site.connect(path), site.mirror(target, path)):
            assert "ignoring" not in output and ("host name check" in output) == (NO_HOST_CHECK in lines), output
        target.run("mirror", "delete", "m", "--yes")
    for name, (lines, error) in keystores.REFUSED.items():
        path = site.properties(name, lines)
        assert site.java(path) != "ok", name
        site.connect(path, error)
        site.mirror(target, path, error)
    assert "turns off the host name check" in target.log(1)
    written = [path for path in target.directory.rglob("*") if path.is_file()]
    assert not [path for path in written if SECRETS.search(path.read_text("latin-1"))]


def remedies(site: Site) -> None:
    """Runs the command that each error advises."""
    site.serve("ec.p12")
    for lines, name, result, more in (
        (OWN + "ssl.ca.location=%s", "ca.p7b", "out.pem", "-out out.pem"),
        (
            f"{TRUST}ssl.key.password={KEY}\nssl.certificate.location=ec.pem\nssl.key.location=%s",
            *("scrypt.key", "key.pem", f"-passin pass:{KEY} -passout pass:{KEY}"),
        ),
    ):
        command = site.connect(site.properties("before", lines % name), f"{name}: ").split("`")[1]
        subprocess.run(f"{command.replace('FILE', name)} {more}".split(), cwd=site.files, check=True)
        site.connect(site.properties("after", lines % result))
    site.connect(site.properties("dsa", TRUST + store("keystore", "dsa.p12")), "dsa.p12: unsupported key; .*RSA")
    site.connect(site.properties("locked", store("truststore", "trust.p12", None)), "set ssl.truststore.password")


def broker(site: Site) -> None:
    for name in (*keystores.KEY_STORES, "key-password.jks", "pbes2.pem", "traditional.pem"):
        site.serve(name)
        site.sq("config", "check", site.source.config)
        own = store("keystore", name) if name in keystores.KEY_STORES else OWN
        for version in ("TLSv1.3", "TLSv1.2"):
            path = site.properties("client", f"{TRUST}{own}ssl.enabled.protocols={version}")
            assert site.java(path) == "ok", (name, version, site.java(path))
        site.connect(path)
    site.sq("config", "show", site.source.config)
    assert not SECRETS.search(site.source.log(1))


def other_host(site: Site) -> None:
    site.serve("elsewhere.p12")
    problem, check = "does not name the advertised host localhost", ("config", "check", str(site.source.config))
    wait_until(lambda: problem in site.source.log(1), "the broker warns")
    site.sq(*check, error=f"current: .*{problem}.*tls.allow_other_hosts")
    site.sq(*check, "--set=tls.allow_other_hosts=true")
    as_unit = ["sh", "-c", 'SYSTEMD_EXEC_PID=$$ exec "$@"', "-", str(site.binary), *check]
    assert problem in subprocess.run(as_unit, capture_output=True, text=True, check=True).stderr
    strict, lenient = site.properties("strict", TRUST + OWN), site.properties("lenient", TRUST + OWN + NO_HOST_CHECK)
    assert site.java(strict) != "ok" and site.java(lenient) == "ok"
    target = site.target()
    for attempt in (site.connect, partial(site.mirror, target)):
        attempt(strict, "subjectAltName.*ssl.endpoint.identification.algorithm")
        assert "turns off the host name check" in attempt(lenient, "")


def peers(site: Site) -> None:
    cluster = site.cluster("peers", standalone=False)
    cluster.config.write_text(site.tls("cluster.tls", "trust.p12"))
    site.install("aliases.jks")
    cluster.add()
    cluster.start(2, flags=(f"--join={cluster.peer_address(1)}",))
    roles = ("own chained", "chain middle", "chain ca", "ca ca")
    working = {role: site.expiry(f"{role.split()[1]}.pem") for role in roles}

    def is_refused(reason: str) -> bool:
        failing = 'sq_certificate_reload_failing{use="peer",name=""} 1' in cluster.metrics(1)
        return failing and bool(re.search(f"TLS reload failed.*{reason}", cluster.log(1)))

    for name, reason in (("server-only", "clientAuth"), ("elsewhere", "IP:127.0.0.1"), ("chained", "intermediates")):
        site.install(f"{name}.both")
        site.sq("config", "check", cluster.config, error=f"current: .*{reason}")
        wait_until(partial(is_refused, reason), f"{name} is refused")
        assert expiries(cluster, "peer") == working
    site.install("short.both")
    wait_until(lambda: expiries(cluster, "peer").get("own short") == site.expiry("short.pem"), "the renewal is in use")
    assert not is_refused("") and "expires at" in site.sq("config", "check", cluster.config)
    cluster.kill(2)
    cluster.start(2)
    cluster.run("topic", "create", "t", "--replication-factor=2")


def metrics(site: Site) -> None:
    site.serve("short.both")
    basic = {"Authorization": "Basic " + base64.b64encode(f"admin:{LOGIN}".encode()).decode()}
    found = expiries(site.source, "listener", basic)
    assert (found["own short"], found["ca ca"]) == (site.expiry("short.pem"), site.expiry("ca.pem"))
    site.install("short.both", "client.pem")
    target, lines = site.target(), store("keystore", "client.pem", None) + store("truststore", "trust.jks")
    path = site.properties("mirror", lines)
    site.sq("topic", "create", "t", "--command-config", path)
    site.mirror(target, path)
    expected = {"own short": site.expiry("short.pem"), "ca ca": site.expiry("ca.pem")}
    wait_until(lambda: expiries(target, "mirror") == expected, "the mirror's certificates are exported")
    site.install("ec.both", "client.pem")
    site.source.kill(1)
    site.source.start(1)
    wait_until(lambda: set(expiries(target, "mirror")) == {"own ec", "ca ca"}, "the mirror's renewal is exported")


def references(site: Site) -> None:
    """`Site.sq` checks that no output has a secret."""
    site.serve("ec.p12")
    target, secret = site.target(), "${env:STORE_PASSWORD}"
    for key in ("bootstrap.servers", "security.protocol", "sasl.mechanism", "ssl.truststore.location", "sasl.username"):
        site.mirror(target, site.properties("misplaced", f"{login(site.sasl, ADMIN)}{key}={secret}"), "hidden|valid")
    path = site.properties("good", TRUST + store("keystore", "ec.p12", secret))
    site.mirror(target, Path(shutil.copy(path, target.data_dir(1) / "@copy")), "move it out")
    site.mirror(target, site.properties("binary", path.read_text() + "\0"), "not a text file")
    site.mirror(target, site.properties("log", path.read_text() + "2030-01-01 INFO started"), "neither settings")
    token = site.properties("token", "sasl.oauthbearer.token.endpoint.url=file:@/store.password")
    for each in (path, token):
        each.chmod(0o666)
        site.mirror(target, each, "chmod o-w")
    path.chmod(0o664)
    if os.geteuid() == 0:
        os.chown(path, 1, -1)
        site.mirror(target, path, "must belong to root")
        os.chown(path, 0, -1)
        link = site.directory / "foreign/link"
        link.parent.mkdir()
        link.symlink_to(path)
        os.chown(link.parent, 1, -1)
        site.mirror(target, link, "must belong to root")
    site.mirror(target, path)
    site.properties("good", login(site.sasl, ADMIN.replace("admin", secret)))
    site.serve("ec.p12")
    status = partial(site.sq, "mirror", "status", "m", "-b", target.bootstrap)
    wait_until(lambda: "login as [hidden] failed" in status(), "the status has the error")
    assert not SECRETS.search(target.log(1))


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--install", action="store_true", help="only fetch and compile the Java client")
    parser.add_argument("--files", type=Path, help="a directory that suite/keystores.sh has filled today")
    options = parser.parse_args()
    if options.install:
        java_class_path()
        return 0
    with tempfile.TemporaryDirectory() as files:
        if not (options.names or options.files):
            subprocess.run(["bash", HERE / "suite/keystores.sh"], cwd=files, stdin=subprocess.DEVNULL, check=True)

        def run(test: Callable[[Site], None], directory: Path) -> None:
            with Site(options.sq, directory, options.files or Path(files)) as site:
                test(site)

        tests = (clients, remedies, broker, other_host, peers, metrics, references)
        return run_jobs({test.__name__.replace("_", " "): partial(run, test) for test in tests}, options)


if __name__ == "__main__":
    sys.exit(main())
