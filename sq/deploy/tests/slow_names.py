#!/usr/bin/env python3
"""Makes each kind of connection while every name lookup takes six seconds.

In the sandbox, the C library first asks a name server that never answers, and then reads the hosts file.
"""

import os
import socket
import subprocess
import sys
import tempfile
from argparse import Namespace as Options
from contextlib import closing
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "crates/sq-broker/tests/clients"))

import sandbox

from suite import issuer, s3
from suite.checks import expect_in, wait_until
from suite.clients import ROOT
from suite.cluster import WITH_SASL, Cluster
from suite.command import run_sq
from suite.jobs import argument_parser, run_jobs
from suite.schema_registry import MockRegistry
from suite.traffic import Load

FILES = {
    "resolv.conf": "nameserver 127.0.0.1\nsearch .\noptions timeout:6 attempts:1\n",
    "nsswitch.conf": "hosts: dns files\n",
    "hosts": "127.0.0.1 localhost broker-1.test broker-2.test broker-3.test\n",
}


def named(address: str, name: str = "localhost") -> str:
    return address.replace("127.0.0.1", name)


def sq(options: Options, *words: str, stdin: str = "") -> str:
    return run_sq(options.sq, *words, lines=stdin).stdout


def peers(options: Options, directory: Path) -> None:
    with closing(Cluster(options.sq, directory, steady=True)) as cluster:
        names = {n: named(cluster.peer_address(n), f"broker-{n}.test") for n in (1, 2, 3)}
        seeds = ("--bootstrap-cluster", f"--join={','.join(names.values())}")
        for broker, name in names.items():
            cluster.start(broker, flags=(*seeds, f"--peer-advertise={name}"))
        controller = cluster.wait_healthy()
        with closing(Load(cluster)) as load:
            load.wait_progress()
            cluster.kill(controller)
            load.wait_progress(100)
            cluster.start(controller, flags=(*seeds, f"--peer-advertise={names[controller]}"))
            cluster.run("cluster", "safe-to-stop", "--wait=1m")
            load.finish()
        expect_in(cluster.log(controller), "a name lookup was slow")


def mirror(options: Options, directory: Path) -> None:
    with (
        closing(Cluster(options.sq, directory / "source", standalone=True)) as source,
        closing(Cluster(options.sq, directory / "target", standalone=True)) as target,
    ):
        source.start(1, flags=(f"--advertise={named(source.address(1), 'broker-1.test')}",))
        target.form(1)
        sq(options, "produce", "orders", "-b", named(source.address(1)), stdin="copied\n")
        (properties := directory / "source.properties").write_text(f"bootstrap.servers={named(source.address(1))}")
        target.run("mirror", "create", "old", f"--source-config={properties}")
        wait_until(lambda: "orders" in target.run("topic", "list"), "the mirror has the topic")
        wait_until(lambda: target.run("consume", "orders") == "copied\n", "the mirror has the record")


def bucket(options: Options, directory: Path) -> None:
    with closing(s3.S3Server(options.minio, directory)) as server:
        server.start()
        binary = server.wrap(options.sq, server.root, f"SQ_REMOTE_ENDPOINT={named(server.endpoint)}")
        config = f'remote = {{ url = "{s3.URL}", region = "{s3.REGION}" }}'
        with closing(Cluster(binary, directory, config, standalone=True)) as broker:
            broker.form(1)
            sq(options, "produce", "orders", "-b", broker.address(1), stdin="stored\n")
            broker.run("backup", "--verify")
            expect_in(" ".join(server.list_all("")), "manifests/")


def oauth(options: Options, directory: Path) -> None:
    # On a busy machine, generating the key would use up a request's timeout.
    token = issuer.token()
    with issuer.serve(lambda _: token) as url:
        trusted = f'issuer = "{issuer.ISSUER}", audience = "{issuer.AUDIENCE}", jwks_url = "{named(url)}/keys"'
        config = f"security.oauth = {{ {trusted} }}"
        with closing(Cluster(options.sq, directory, config, standalone=True, listeners=WITH_SASL)) as broker:
            broker.form(1)
            (password := directory / "password").write_text("secret")
            login = (f"--oauth-token-url={named(url)}/token", "--sasl-username=checkout")
            address = broker.address(1, "SASL_PLAINTEXT")
            sq(options, "topic", "create", "orders", "-b", address, *login, f"--sasl-password-file={password}")


def schema_registry(options: Options, directory: Path) -> None:
    with MockRegistry() as registry, closing(Cluster(options.sq, directory, standalone=True)) as broker:
        broker.form(1)
        number = registry.register("orders-value", '"int"')
        sq(options, "produce", "orders", "--raw", "-b", broker.address(1), stdin=f"\0\0\0\0{number:c}{2 * 42:c}\n")
        expect_in(broker.run("consume", "orders", "--decode", f"--schema-registry={named(registry.url)}"), "42")


def main() -> int:
    sandbox.enter()
    parser = argument_parser(__doc__, jobs=2)
    parser.add_argument("--minio", type=Path, default=ROOT / "target/s3/bin/minio", help="the S3 server's binary")
    options = parser.parse_args()
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    with tempfile.TemporaryDirectory() as directory, socket.socket(type=socket.SOCK_DGRAM) as name_server:
        name_server.bind(("127.0.0.1", 53))
        for name, content in FILES.items():
            (path := Path(directory, name)).write_text(content)
            subprocess.run(["mount", "--bind", path, f"/etc/{name}"], check=True)
        tests = (peers, mirror, bucket, oauth, schema_registry)
        return run_jobs({test.__name__: partial(test, options) for test in tests}, options)


if __name__ == "__main__":
    sys.exit(main())
