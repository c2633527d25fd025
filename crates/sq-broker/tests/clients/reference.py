#!/usr/bin/env python3
"""Fetches Apache Kafka with Maven, and runs it on loopback until it is interrupted."""

import argparse
import json
import signal
import sys
import tempfile
import time
from pathlib import Path

from suite import kafka
from suite.checks import CheckFailed


def setting(text: str) -> tuple[str, str]:
    key, value = text.split("=", 1)
    return key, value


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--version", choices=(kafka.VERSION, kafka.OLD_VERSION), default=kafka.VERSION)
    parser.add_argument("--set", type=setting, action="append", default=[], metavar="KEY=VALUE", help="broker setting")
    parser.add_argument("--directory", type=Path, help="keeps the data and logs; by default they are deleted")
    parser.add_argument("--heap", metavar="SIZE", help="a heap such as 1G, with the JVM options of Kafka's scripts")
    parser.add_argument("--tls", type=Path, metavar="PEM", help="a key and certificate for a second listener with TLS")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--fetch", action="store_true", help="only fetch Kafka, and print how to run its tools as JSON")
    mode.add_argument(
        "--supervised",
        action="store_true",
        help="print the addresses and pids as JSON, and run until standard input ends, even if a node is killed",
    )
    return parser.parse_args()


def fetch(version: str) -> None:
    kafka.class_path(version)
    tools = (*kafka.PRODUCTION_JAVA, "-Xmx512M", "-cp", kafka.tools_class_path())
    print(json.dumps({"version": version, "tools": tools}))


def serve(options: argparse.Namespace, directory: Path) -> None:
    java = (*kafka.PRODUCTION_JAVA, f"-Xms{options.heap}", f"-Xmx{options.heap}") if options.heap else kafka.TEST_JAVA
    settings = dict(options.set)
    if options.tls:
        # It takes the place of the SASL listener, and keeps its name.
        settings["listener.security.protocol.map"] = "PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SSL,CONTROLLER:PLAINTEXT"
        settings |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": options.tls.resolve()}
    with kafka.Kafka(directory, options.nodes, settings, options.version, java) as cluster:
        if options.supervised:
            tls = f"127.0.0.1:{cluster.sasl_port}" if options.tls else None
            print(json.dumps({"bootstrap": cluster.bootstrap, "pids": cluster.pids(), "tls": tls}), flush=True)
            sys.stdin.read()
            return
        print(f"Kafka {options.version} is ready at {cluster.bootstrap}, with its logs in {directory}", flush=True)
        while True:
            cluster.check_alive()
            time.sleep(1)


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if options.fetch:
            fetch(options.version)
        else:
            with tempfile.TemporaryDirectory(prefix="kafka-") as temporary:
                serve(options, (options.directory or Path(temporary)).resolve())
    except KeyboardInterrupt:
        return 0
    except CheckFailed as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
