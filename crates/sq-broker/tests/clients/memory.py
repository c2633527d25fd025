#!/usr/bin/env python3
"""Tests that a broker's peak resident memory stays within `limits.memory_bytes`. See README.md."""

import asyncio
import asyncio.sslproto
import base64
import contextlib
import re
import resource
import ssl
import subprocess
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from suite.checks import TIMEOUT, CheckFailed
from suite.cluster import Cluster
from suite.crowd import MIB, Link, batch, by_leader, write
from suite.jobs import argument_parser, run_jobs
from suite.metrics import Metrics
from suite.racks import metric
from suite.secured import CERTIFICATE_RECIPE

COORDINATOR_IS_LOADING = (14, 15, 16)
GROUP_MEMORY_IS_FULL = 28
PASSWORD = "memory-test"
SECURITY = f"""
tls = {{ cert_file = "broker.pem", key_file = "broker.key" }}
security.bootstrap_password = "{PASSWORD}"
cluster.secret_file = "admin.password"
"""


def check(condition: object, what: str) -> None:
    if not condition:
        raise CheckFailed(f"expected that {what}")


def resident_mib(cluster: Cluster) -> int:
    """The peak of the largest broker."""
    cluster.check_alive()
    texts = (Path(f"/proc/{process.pid}/status").read_text() for process in cluster.processes.values())
    return max(int(text.split("VmHWM:")[1].split()[0]) for text in texts) >> 10


def pool(cluster: Cluster, name: str, kind: str = "used") -> int:
    return int(metric(cluster, f'sq_memory_{kind}_bytes{{pool="{name}"}}'))


async def read(port: int, topic: str, partitions: list[int], least: int, pause: float = 0) -> None:
    """Fetches until a response has at least that size."""
    with contextlib.closing(await Link.open(port)) as link:
        while partitions and await link.fetch(topic, partitions, pause) < least:
            pass


async def fill_coordinators(port: int, transaction_bytes: int) -> None:
    """Each broker takes the groups and ids that it coordinates, and refuses the others."""
    with contextlib.closing(await Link.open(port)) as link:
        number = 0
        while await link.commit(f"group-{number}", "wide", 200) != GROUP_MEMORY_IS_FULL:
            number += 1
        while transaction_bytes > 0:
            number += 1
            transaction_bytes -= 0 if await link.init_producer(f"{number:030000}") else 30_000


async def mixed(cluster: Cluster, mib: int, partitions: int) -> None:
    """Fills the pools that hold state, and then overloads those for requests and responses."""
    cluster.run("topic", "create", "wide", f"--partitions={partitions}")
    cluster.run("topic", "create", "bulk", "--partitions=48")
    cluster.run(
        "topic", "create", "keyed", "--partitions=4", "--config=cleanup.policy=compact", "--config=segment.bytes=4MiB"
    )
    large, small = batch(900_000), batch(16_000)
    await write(cluster, "wide", range(partitions), batch(100, producer_id=1))
    await write(cluster, "bulk", range(48), large)
    leaders = await by_leader(cluster, "bulk")
    transaction_bytes = pool(cluster, "transactions", "limit") // len(leaders)
    await asyncio.gather(*(fill_coordinators(port, transaction_bytes) for port in leaders))
    idle = [await Link.open(port) for port in leaders for _ in range(mib // 2)]
    producers, consumers = min(mib // 2, 512), mib // 16
    await asyncio.gather(
        *(link.metadata("wide") for link in idle[:256]),
        *(write(cluster, "bulk", range(n % 48, n % 48 + 1), large) for n in range(producers)),
        *(write(cluster, "wide", range(partitions), small) for _ in range(-(-8192 // partitions))),
        *(write(cluster, "keyed", range(4), large) for _ in range(8)),
        *(read(port, "bulk", led, len(large), 2) for port, led in leaders.items() for _ in range(consumers)),
    )
    for link in idle:
        link.close()


async def cached(cluster: Cluster, mib: int) -> int:
    """Floods a topic with write caching during the mixed load. Returns the MiB of dirty pages at their peak."""
    cluster.run("topic", "create", "logs", "--partitions=200", "--config=write.caching=true", "--config=flush.ms=1h")
    others, peak = asyncio.create_task(mixed(cluster, mib, partitions=1000)), 0.0
    while not others.done():
        await asyncio.gather(*(write(cluster, "logs", range(200), batch(size)) for size in (100, 5_000, 40_000)))
        peak = max(peak, *(Metrics(cluster.metrics(each))["sq_unsynced_bytes"] for each in cluster.processes))
    await others
    check(peak > MIB, "writes are cached")
    return -(-int(peak) // MIB)


async def large_batches(cluster: Cluster, _mib: int) -> None:
    """A request of the largest size, and its batch, are larger than their pools."""
    cluster.run("topic", "create", "t", "--partitions=1", "--config=max.message.bytes=100MiB")
    data = batch(100 * MIB - 1024)
    await asyncio.gather(*(write(cluster, "t", range(1), data) for _ in range(2)))
    leaders = await by_leader(cluster, "t")
    await asyncio.gather(*(read(port, "t", led, len(data)) for port, led in leaders.items() for _ in range(6)))


async def many_partitions(cluster: Cluster, _mib: int) -> None:
    cluster.run("topic", "create", "t", "--partitions=5000", "--replication-factor=3")
    await write(cluster, "t", range(5000), batch(100))
    print(f"    5000 written partitions: {resident_mib(cluster)} MiB")
    cluster.kill(4)
    await write(cluster, "t", range(5000), batch(100))


async def reconnect(cluster: Cluster, _mib: int) -> None:
    """Ten thousand clients log in to the controller in a burst. It keeps as many as it has memory for."""
    tls = ssl.create_default_context(cafile=cluster.directory / "ca.pem")
    # Python would take 256 KiB for each connection.
    asyncio.sslproto.SSLProtocol.max_size = 4096
    port = cluster.listener_port(cluster.wait_healthy(), "SASL_SSL")
    login = {"Authorization": "Basic " + base64.b64encode(f"admin:{PASSWORD}".encode()).decode()}

    def term() -> str:
        return re.findall(r"(?m)^sq_raft_term.*", cluster.metrics(1, login))[0]

    first_term, before = term(), resident_mib(cluster)

    # This one process advances all its handshakes together, and would miss the broker's time limit with more.
    turns = asyncio.Semaphore(100)

    async def connect() -> Link | None:
        with contextlib.suppress(OSError, EOFError):
            async with turns:
                link = await Link.open(port, tls)
                await link.log_in("admin", PASSWORD)
                await link.call(18, 0, b"")
                return link
        return None

    links = [link for link in await asyncio.gather(*(connect() for _ in range(10_000))) if link]
    print(f"    {len(links)} logins took a broker from {before} to {resident_mib(cluster)} MiB")
    for link in links:
        link.close()
    check(links, "clients log in")
    check(term() == first_term, "the controller stays")


async def loaded(request: Callable[[], Awaitable[int]]) -> int:
    while (error := await request()) in COORDINATOR_IS_LOADING:
        await asyncio.sleep(0.1)
    return error


async def stored_state(cluster: Cluster, _mib: int) -> None:
    """State that exceeds the pools of a smaller memory is kept, and has room to grow."""
    names = ("groups", "transactions", "producers")
    cluster.run("topic", "create", "t", "--partitions=100")
    with contextlib.closing(await Link.open(cluster.port)) as link:
        for number in range(200):
            await write(cluster, "t", range(100), batch(1, producer_id=number))
            check(not await loaded(partial(link.init_producer, f"{number:017000}")), "an id is stored")
        for number in range(22):
            check(not await loaded(partial(link.commit, f"{number}", "t", 100)), "a group is stored")
    stored = {name: pool(cluster, name) for name in names}
    cluster.stop(1)
    cluster.start(1, flags=("--set=limits.memory_bytes=256MiB",))
    with contextlib.closing(await Link.open(cluster.port)) as link:
        await write(cluster, "t", range(100), batch(1, producer_id=200))
        for number in range(50):
            check(not await loaded(partial(link.commit, f"new-{number}", "t", 1)), "a new group fits")
            check(not await loaded(partial(link.init_producer, f"new-{number}")), "a new id fits")
    # Producers are evicted once a second.
    await asyncio.sleep(3)
    for name in names:
        sizes = pool(cluster, name, "limit"), stored[name], pool(cluster, name)
        check(sizes[0] < sizes[1] < sizes[2], f"the limit, stored size and use of {name} ascend: {sizes}")


async def settings(cluster: Cluster, _mib: int) -> None:
    warning, excess = "group.memory_bytes (1024 MiB)", "--set=group.memory_bytes=1GiB"
    check("limits.fetch_memory_bytes (" in cluster.log(1), "the division is logged")
    check("pools add up to" not in cluster.log(1), "the defaults fit")
    cluster.stop(1)
    check(cluster.spawn(1, "config", "check", excess).wait(TIMEOUT) == 0, "an excess is valid")
    cluster.start(1, flags=(excess,))
    check(cluster.log(1).count(f"remove these settings: {warning}") == 2, "the check and the broker warn")


def main() -> int:
    options = argument_parser(__doc__, jobs=1).parse_args()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))

    def run(test: Callable[[Cluster, int], Awaitable[int | None]], nodes: int, mib: int, directory: Path) -> None:
        config, listeners = f'limits.memory_bytes = "{mib}MiB"\nhttp.listen = "127.0.0.1:0"', ["PLAINTEXT"]
        if test is reconnect:
            subprocess.run(["bash", "-ec", CERTIFICATE_RECIPE], cwd=directory, capture_output=True, check=True)
            config, listeners = config + SECURITY, [*listeners, "SASL_SSL"]
        cluster = Cluster(options.sq, directory, config, standalone=nodes == 1, steady=True, listeners=tuple(listeners))
        with contextlib.closing(cluster):
            cluster.form(nodes)
            dirty_mib = asyncio.run(asyncio.wait_for(test(cluster, mib), 4 * TIMEOUT))
            peak = resident_mib(cluster) + (dirty_mib or 0)
            print(f"    peak: {peak} of {mib} MiB")
            check(peak < mib, f"the peak of {peak} MiB is below the limit")

    tests = {
        "settings": partial(run, settings, 1, 512),
        "stored state": partial(run, stored_state, 1, 1024),
        "mixed quick": partial(run, partial(mixed, partitions=256), 1, 512),
        "partitions": partial(run, many_partitions, 4, 1024),
        "reconnect 512": partial(run, reconnect, 3, 512),
        "reconnect 4096": partial(run, reconnect, 3, 4096),
    }
    for mode, nodes in (("standalone", 1), ("cluster", 3)):
        tests[f"large batches {mode}"] = partial(run, large_batches, nodes, 512)
        tests[f"cached {mode}"] = partial(run, cached, nodes, 512)
        for mib, partitions in ((512, 2500), (1024, 5000), (4096, 8000)):
            tests[f"mixed {mode} {mib}"] = partial(run, partial(mixed, partitions=partitions), nodes, mib)
    return run_jobs(tests, options)


if __name__ == "__main__":
    sys.exit(main())
