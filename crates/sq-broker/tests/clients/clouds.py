#!/usr/bin/env python3
"""Runs the tests of tiering.py against stand-ins for Azure Blob Storage and Google Cloud Storage. See README.md."""

import argparse
import secrets
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

from suite import azure, google
from suite.azure import AzureServer
from suite.bucket import BUCKET, BucketServer, Credentials
from suite.checks import expect, expect_in, wait_until
from suite.clients import ROOT
from suite.google import GoogleServer
from suite.jobs import argument_parser, run_jobs
from suite.s3 import S3Server
from suite.tiered import check_records, producer
from tiering import Scenario, cluster_restore, has_logged, purge, shared_bucket, topic_restore


def check_refused(scenario: Scenario, credentials: Credentials, *error: str, url: str = "") -> None:
    """The commands and the log name the bucket and the cause."""
    url = url or scenario.server.url
    brokers, texts = scenario.brokers(secrets.token_hex(4), credentials, url=url, standalone=True), (url, *error)
    scenario.sq(brokers, "config", "check", str(brokers.config), error=texts)
    scenario.sq(brokers, "restore", url, f"--data-dir={brokers.directory / 'restored'}", error=texts)
    brokers.add()
    scenario.sq(brokers, "backup", f"--bootstrap={brokers.bootstrap}", error=texts)
    wait_until(partial(has_logged, brokers, texts), f"the log has {texts}")
    brokers.kill(*brokers.live)


def credentials(scenario: Scenario) -> None:
    server = scenario.server
    if not isinstance(server, AzureServer | GoogleServer):
        raise TypeError("this test needs Azure or Google Cloud")
    for number, each in enumerate([server.root, server.temporary_credentials(), *server.other_credentials()]):
        brokers = scenario.brokers(f"good-{number}", each, standalone=True)
        scenario.sq(brokers, "config", "check", str(brokers.config))
    expect(server.list_all(""), {}, "the objects that the checks have left")
    brokers.add()
    scenario.backup(brokers)
    scenario.check_settings_hide_secrets(brokers)

    check_refused(scenario, server.root, "check remote.url", url=server.url.replace(BUCKET, "absent"))
    if isinstance(server, GoogleServer):
        check_refused(scenario, google.service_account(server.root.access_key, google.new_key()), "Check the GOOGLE_*")
        return
    check_refused(scenario, server.root._replace(secret=azure.new_key()), "Check the AZURE_*")
    check_refused(scenario, server.temporary_credentials()._replace(secret=azure.new_key()), "cannot get a token")
    for verb, permissions in {"write": "rl", "delete": "racwl"}.items():
        brokers = scenario.brokers(verb, server.signature(permissions), standalone=True)
        scenario.sq(brokers, "config", "check", str(brokers.config), error=(f"cannot {verb}",))
    scenario.variables = ["AZURE_CA_BUNDLE="]
    brokers = scenario.brokers("untrusting", server.root, standalone=True)
    scenario.sq(brokers, "config", "check", str(brokers.config), error=("AZURE_CA_BUNDLE",))


def between_services(options: argparse.Namespace, scenario: Scenario) -> None:
    """Restores from the scenario's service into S3, and from there back."""
    cloud, ledger = scenario.server, scenario.ledger
    s3 = scenario.enter_context(closing(S3Server(options.minio, scenario.directory / "s3")))
    s3.start()
    prefix = "AZURE_" if isinstance(cloud, AzureServer) else "GOOGLE_"
    brokers = scenario.brokers("source", cloud.root, standalone=True)
    brokers.add()
    brokers.create("large", 1)
    # The first source has its endpoint in a variable, and must not get the target's.
    endpoint = "AZURE_STORAGE_ENDPOINT" if isinstance(cloud, AzureServer) else "GOOGLE_BASE_URL"
    steps: tuple[tuple[BucketServer, BucketServer, list[str], list[str], str], ...] = (
        (cloud, s3, [f"{endpoint}={cloud.endpoint}"], [], "AWS_"),
        (s3, cloud, [], [f"--source-endpoint={s3.endpoint}"], prefix),
    )
    for source, target, variables, flags, advised in steps:
        ledger.write(producer(brokers), [(("large", 0), "key", 500_000)] * 20)
        cluster = f"--cluster={scenario.backup(brokers)['cluster_id']}"
        brokers.kill(*brokers.live)
        own = [f"SQ_SOURCE_{each}" if each.startswith(prefix) else each for each in source.variables(source.root)]
        scenario.server, scenario.variables = target, [*own, *variables]
        brokers, before = scenario.brokers(f"into-{advised}", target.root, standalone=True), source.list_all("")
        flags = [cluster, f"--config={brokers.config}", f"--data-dir={brokers.data_dir(1)}", *flags]
        expect_in(scenario.sq(brokers, "restore", source.url, *flags), f"with the same {advised}* variables")
        expect(source.list_all(""), before, "the source's objects")
        # The new broker reads only its own bucket.
        source.pause()
        brokers.add()
        check_records(brokers, ledger.logs("large"))
        expect_in(brokers.log(1), "SQ_SOURCE_", count=0)
        source.resume()


def run(service: str, test: Callable[[Scenario], None], options: argparse.Namespace, directory: Path) -> None:
    server = AzureServer(options.azurite, directory) if service == "azure" else GoogleServer(options.minio, directory)
    with Scenario(options.sq, server, directory) as scenario:
        server.start()
        test(scenario)
    scenario.check_logs_hide_secrets()


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--minio", type=Path, default=ROOT / "target/s3/bin/minio", help="the S3 server's binary")
    azurite = ROOT / "target/azurite/node_modules/.bin/azurite-blob"
    parser.add_argument("--azurite", type=Path, default=azurite, help="the script of Azurite's blob service")
    options = parser.parse_args()
    for path, stage in ((options.minio, "s3_server"), (options.azurite, "azure_server")):
        if not path.is_file():
            parser.error(f"{path} is missing; run `bash .ci/run {stage}`")
    tests: dict[str, Callable[[Scenario], None]] = {
        "cluster restore": cluster_restore,
        "topic restore": topic_restore,
        "shared bucket": shared_bucket,
        "purge": purge,
        "credentials": credentials,
        "between services": partial(between_services, options),
    }
    jobs = {
        f"{service} {name}": partial(run, service, test, options)
        for service in ("azure", "google")
        for name, test in tests.items()
    }
    return run_jobs(jobs, options)


if __name__ == "__main__":
    sys.exit(main())
