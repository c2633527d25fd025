#!/usr/bin/env python3
"""Measures the longest waits of default librdkafka clients through rolling restarts of three brokers, and what they lose or repeat.

It needs a release build and an idle machine.
"""

import argparse
import itertools
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

from suite.checks import TIMEOUT, wait_until
from suite.cluster import Cluster
from suite.secured import CERTIFICATE_RECIPE

PAUSE_SECONDS, RECORD_SECONDS, REST_SECONDS = 0.1, 0.01, 5
TLS = 'tls = { cert_file = "broker.pem", key_file = "broker.key" }\nlistener_protocols = "MUTUAL:SSL"\n'


class Clients:
    """Each method runs one client until `is_over` is set."""

    def __init__(self, settings: dict[str, Any], partitions: int) -> None:
        self.settings, self.partitions = settings | {"log_level": 0}, partitions
        self.is_over = threading.Event()
        self.waits: dict[str, list[float]] = defaultdict(list)
        self.sent: Counter[str] = Counter()
        self.read: Counter[tuple[str | None, bytes | None]] = Counter()

    def repeat(self, name: str, operation: Callable[[int], object]) -> None:
        for number in itertools.takewhile(lambda _: not self.is_over.wait(PAUSE_SECONDS), itertools.count()):
            began = time.monotonic()
            operation(number)
            self.waits[name].append(time.monotonic() - began)

    def produce(self, topic: str, acks: int) -> None:
        def delivered(error: KafkaError | None, message: Message) -> None:
            self.waits[f"produce, acks={acks}"].append(TIMEOUT if error else message.latency() or 0)

        producer = Producer(self.settings | {"acks": acks})
        while not self.is_over.wait(RECORD_SECONDS):
            number = self.sent[topic]
            producer.produce(topic, b"%d" % number, partition=number % self.partitions, on_delivery=delivered)
            self.sent[topic] += 1
            producer.poll(0)
        producer.flush(TIMEOUT)

    def consume(self) -> None:
        with closing(Consumer(self.settings | {"group.id": "tail", "auto.offset.reset": "earliest"})) as consumer:
            consumer.subscribe(["acked", "silent"])
            while (message := consumer.poll(REST_SECONDS)) is not None or not self.is_over.is_set():
                if message is not None and not message.error():
                    self.read[message.topic(), message.value()] += 1

    def commit(self) -> None:
        with closing(Consumer(self.settings | {"group.id": "commits"})) as consumer:
            self.repeat(
                "offset commit",
                lambda number: consumer.commit(offsets=[TopicPartition("acked", 0, number)], asynchronous=False),
            )

    def commit_as_member(self) -> None:
        with closing(Consumer(self.settings | {"group.id": "members", "enable.auto.commit": False})) as consumer:
            consumer.subscribe(["idle"])
            wait_until(lambda: consumer.poll(PAUSE_SECONDS) or consumer.assignment(), "the member has joined")

            def commit(_number: int) -> None:
                consumer.poll(0)
                consumer.commit(offsets=[TopicPartition("idle", 0, 0)], asynchronous=False)

            self.repeat("offset commit of a member", commit)

    def transact(self, name: str, sends_offsets: bool) -> None:
        producer = Producer(self.settings | {"transactional.id": name})
        producer.init_transactions(TIMEOUT)
        with closing(Consumer(self.settings | {"group.id": name})) as consumer:

            def transaction(number: int) -> None:
                producer.begin_transaction()
                for index in range(3):
                    producer.produce("transactions", b"x" * 200, partition=(3 * number + index) % 12)
                if sends_offsets:
                    offsets = [TopicPartition("acked", 0, number)]
                    producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), TIMEOUT)
                producer.commit_transaction(TIMEOUT)

            self.repeat(name, transaction)

    def start(self) -> list[threading.Thread]:
        roles: list[Callable[[], None]] = [
            lambda: self.produce("acked", -1),
            lambda: self.produce("silent", 0),
            self.consume,
            self.commit,
            self.commit_as_member,
            lambda: self.transact("transaction", False),
            lambda: self.transact("transaction with offsets", True),
        ]
        threads = [threading.Thread(target=role, daemon=True) for role in roles]
        for thread in threads:
            thread.start()
        return threads


def restart(cluster: Cluster, broker: int) -> None:
    command = [str(cluster.sq), "cluster", "safe-to-stop", str(broker), f"--bootstrap={cluster.address(broker)}"]
    wait_until(
        lambda: subprocess.run(command, capture_output=True, check=False).returncode == 0,
        f"broker {broker} is safe to stop",
    )
    cluster.stop(broker)
    time.sleep(1)
    cluster.start(broker)
    cluster.wait_healthy()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sq", type=Path, required=True)
    parser.add_argument("--partitions", type=int, default=120, help="of each of two topics")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--tls", action="store_true")
    parser.add_argument("--busy", type=int, default=0, help="processes that spin beside the brokers")
    args = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        subprocess.run(["bash", "-ec", CERTIFICATE_RECIPE], cwd=directory, check=True, capture_output=True)
        cluster = stack.enter_context(closing(Cluster(args.sq, directory, TLS, listeners=("PLAINTEXT", "MUTUAL"))))
        cluster.form(3)
        topics = {"acked": args.partitions, "silent": args.partitions, "transactions": 12, "idle": 1}
        for topic, partitions in topics.items():
            cluster.run("topic", "create", topic, f"--partitions={partitions}")
        addresses = (cluster.address(broker, "MUTUAL" if args.tls else "PLAINTEXT") for broker in cluster.live)
        settings = {"bootstrap.servers": ",".join(addresses)}
        if args.tls:
            settings |= {"security.protocol": "ssl", "ssl.ca.location": str(directory / "ca.pem")}
        clients = Clients(settings, args.partitions)
        threads = clients.start()
        time.sleep(2 * REST_SECONDS)
        clients.waits.clear()
        for _ in range(args.busy):
            stack.callback(subprocess.Popen([sys.executable, "-c", "while True: pass"]).kill)
        for broker in cluster.live * args.rounds:
            restart(cluster, broker)
        # The leaders even out.
        time.sleep(2 * REST_SECONDS)
        if not all(thread.is_alive() for thread in threads):
            sys.exit("a client has failed")
        clients.is_over.set()
        for thread in threads:
            thread.join()
        for name, waits in sorted(clients.waits.items()):
            longest = ", ".join(f"{1e3 * wait:.0f}" for wait in sorted(waits)[:-5:-1])
            print(f"{name}: {len(waits)}, p50 {1e3 * sorted(waits)[len(waits) // 2]:.0f} ms, longest {longest} ms")
        for topic, sent in sorted(clients.sent.items()):
            counts = [count for (name, _), count in clients.read.items() if name == topic]
            print(f"{topic}: {sent} sent, {sent - len(counts)} lost, {sum(counts) - len(counts)} read twice")
        print("handovers that fell back:", sum(cluster.log(broker).count("handover failed") for broker in cluster.live))


if __name__ == "__main__":
    main()
