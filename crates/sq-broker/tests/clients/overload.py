#!/usr/bin/env python3
"""Tests that overload causes no failover, and prints how long each burst takes. See README.md."""

import asyncio
import contextlib
import itertools
import resource
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path

from endurance import incidents
from suite.checks import TIMEOUT, CheckFailed
from suite.cluster import Cluster
from suite.crowd import Link, batch, by_leader, write
from suite.jobs import argument_parser, run_jobs
from suite.metrics import Metrics

# Partitions in a topic, and in a request of the steady load.
WIDTH, REQUEST_WIDTH = 1000, 100
RECORD = batch(100)
# For each broker. Each has one request in flight, so this bounds the queue.
OVERLOADING_PRODUCERS = 1024
ROUNDS = 3
# For each broker. Their requests occupy a debug build for longer than its failure timeouts.
METADATA_CLIENTS, METADATA_WIDTH = 800, 8000
FAILURES = ("sq_raft_term", *incidents.COUNTERS.values())


@contextlib.contextmanager
def timed(what: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"    {what}: {time.monotonic() - began:.1f} s", flush=True)


@contextlib.contextmanager
def without_failures(cluster: Cluster) -> Iterator[None]:
    def counts() -> dict[str, float]:
        scrapes = [Metrics(cluster.metrics(broker)) for broker in cluster.live]
        return {name: sum(each[name] for each in scrapes) for name in FAILURES}

    before = counts()
    yield
    if risen := [name for name, count in counts().items() if count > before[name]]:
        raise CheckFailed(f"without a fault, these have risen: {risen}")


async def for_topics(cluster: Cluster, topics: list[str], command: str, *flags: str) -> None:
    await asyncio.gather(*(asyncio.to_thread(cluster.run, "topic", command, topic, *flags) for topic in topics))


async def write_all(cluster: Cluster, topics: list[str]) -> None:
    await asyncio.gather(*(write(cluster, topic, range(WIDTH), RECORD) for topic in topics))


async def bursts(cluster: Cluster, topics: list[str]) -> None:
    with without_failures(cluster):
        with timed("creation"):
            await for_topics(cluster, topics, "create", f"--partitions={WIDTH}")
        with timed("first writes"):
            await write_all(cluster, topics)
        with timed("second writes"):
            await write_all(cluster, topics)
    brokers = cluster.live
    cluster.kill(*brokers)
    with timed("start of the whole cluster, and writes"):
        cluster.start(*brokers)
        cluster.wait_healthy()
        with without_failures(cluster):
            await write_all(cluster, topics)
    with without_failures(cluster), timed("deletion, and ten rounds of writes to the last topic"):
        await for_topics(cluster, topics[1:], "delete")
        for _ in range(10):
            await write_all(cluster, topics[:1])


class Load:
    """Producers that send the same requests in turn, each with one in flight."""

    def __init__(self, requests: dict[int, list[tuple[str, list[int]]]]) -> None:
        self._requests = {port: itertools.cycle(own) for port, own in requests.items()}

    async def run(self, producers: int, seconds: float, rate: float = float("inf")) -> tuple[float, float]:
        """Offers a rate of batches with that many producers for each broker. Returns the delivered rate and p50."""
        began, delivered, waits = time.monotonic(), 0, []

        async def produce(port: int, slots: Iterator[float]) -> None:
            nonlocal delivered
            with contextlib.closing(await Link.open(port)) as link:
                while (due := max(next(slots), time.monotonic())) < began + seconds:
                    await asyncio.sleep(due - time.monotonic())
                    errors = await link.produce(*next(self._requests[port]), RECORD)
                    if any(errors.values()):
                        raise CheckFailed(f"a write failed: {set(errors.values())}")
                    waits.append(time.monotonic() - due)
                    delivered += len(errors) * (time.monotonic() < began + seconds)

        slots = {port: itertools.count(began, REQUEST_WIDTH * len(self._requests) / rate) for port in self._requests}
        await asyncio.gather(*(produce(*each) for each in slots.items() for _ in range(producers)))
        return delivered / seconds, statistics.median(waits)


async def excess_load(cluster: Cluster, topics: list[str]) -> None:
    await for_topics(cluster, topics, "create", f"--partitions={WIDTH}")
    await write_all(cluster, topics)
    requests: dict[int, list[tuple[str, list[int]]]] = {}
    for topic in topics:
        for port, led in (await by_leader(cluster, topic)).items():
            starts = range(0, len(led) - REQUEST_WIDTH, REQUEST_WIDTH)
            requests.setdefault(port, []).extend((topic, led[at : at + REQUEST_WIDTH]) for at in starts)
    load = Load(requests)

    async def best_rate() -> float:
        return max([(await load.run(producers, 3))[0] for producers in (16, 64, 256)])

    with without_failures(cluster):
        await load.run(64, 15)
        best = await best_rate()
        # A new cluster gets faster. A round counts if it has offered about twice the best rate of all rounds.
        for _ in range(ROUNDS):
            _, before = await load.run(4, 2, best / 10)
            offered, ended = 2 * best, time.monotonic() + 15
            delivered, _ = await load.run(OVERLOADING_PRODUCERS, 15, offered)
            drained = time.monotonic() - ended
            _, after = await load.run(4, 2, best / 10)
            best = max(best, await best_rate())
            if offered > 1.8 * best:
                break
    print(f"    best rate {best:.0f} batches/s; offered {offered / best:.2f} of it, delivered {delivered / best:.2f}")
    print(f"    drained in {drained:.1f} s; p50 {before * 1e3:.1f} ms before, and {after * 1e3:.1f} ms afterwards")


async def metadata_burst(cluster: Cluster, topics: list[str]) -> None:
    topic, written = topics[0], range(12)
    waits: list[float] = []
    await for_topics(cluster, [topic], "create", f"--partitions={METADATA_WIDTH}")
    await write(cluster, topic, written, RECORD)
    leaders = await by_leader(cluster, topic)
    links = [await Link.open(port) for port in leaders for _ in range(METADATA_CLIENTS)]

    async def ask(link: Link) -> None:
        with contextlib.closing(link):
            await link.metadata(topic)

    async def produce(port: int) -> None:
        own = set(written).intersection(leaders[port])
        with contextlib.closing(await Link.open(port)) as link:
            while not responses.done():
                began = time.monotonic()
                errors = await link.produce(topic, own, RECORD)
                if any(errors.values()):
                    raise CheckFailed(f"a write failed: {set(errors.values())}")
                waits.append(time.monotonic() - began)

    with without_failures(cluster), timed("all responses"):
        responses = asyncio.gather(*map(ask, links))
        await asyncio.gather(responses, *map(produce, leaders))
        print(f"    the longest of {len(waits)} writes: {max(waits):.2f} s")


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--topics", type=int, default=2, help=f"topics of {WIDTH} partitions")
    options = parser.parse_args()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))

    def run(test: Callable[[Cluster, list[str]], Awaitable[None]], directory: Path) -> None:
        with contextlib.closing(Cluster(options.sq, directory, 'http.listen = "127.0.0.1:0"')) as cluster:
            cluster.form(3)
            cluster.run("cluster", "balance", "pause")
            asyncio.run(asyncio.wait_for(test(cluster, [f"t{n}" for n in range(options.topics)]), 5 * TIMEOUT))

    tests = {"bursts": bursts, "excess load": excess_load, "metadata burst": metadata_burst}
    return run_jobs({name: partial(run, test) for name, test in tests.items()}, options)


if __name__ == "__main__":
    sys.exit(main())
