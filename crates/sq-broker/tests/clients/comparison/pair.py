"""sq beside Kafka, with the same settings: runs a sequence on both, and shrinks one that differs."""

import contextlib
import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from suite import issuer, kafka
from suite.cluster import WITH_SASL, Cluster

from .codec import Protocol
from .known import Claim, Difference, Pattern
from .normalize import differences
from .run import Broker, Run
from .steps import Receive, Step

OAUTH = "listener.name.sasl_plaintext.oauthbearer"
OAUTH_CLASSES = "org.apache.kafka.common.security.oauthbearer.OAuthBearer"
KAFKA_SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "group.initial.rebalance.delay.ms": 0,
    # Kafka would otherwise compute assignments in the background, at most once a second.
    "group.consumer.assignment.interval.ms": 0,
    "group.consumer.assignor.offload.enable": "false",
    "group.share.assignment.interval.ms": 0,
    "group.share.assignor.offload.enable": "false",
    "offsets.topic.num.partitions": 1,
    "share.coordinator.state.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
    f"{OAUTH}.sasl.jaas.config": f"{OAUTH_CLASSES}LoginModule required;",
    f"{OAUTH}.sasl.server.callback.handler.class": f"{OAUTH_CLASSES}ValidatorCallbackHandler",
    "sasl.oauthbearer.expected.issuer": issuer.ISSUER,
    "sasl.oauthbearer.expected.audience": issuer.AUDIENCE,
    # The rest only shorten waits, or save memory.
    "controller.quorum.append.linger.ms": 0,
    "group.coordinator.append.linger.ms": 0,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 200,
    "connection.failed.authentication.delay.ms": 0,
    "log.cleaner.dedupe.buffer.size": 1 << 21,
}
SQ_SETTINGS = """
group = {{ initial_rebalance_delay_ms = 0, log_partitions = 1 }}
transaction.log_partitions = 1
[security]
authorization = true
super_users = ["User:ANONYMOUS"]
oauth = {{ issuer = "{issuer.ISSUER}", audience = "{issuer.AUDIENCE}", jwks_file = "{keys}" }}
"""
MAX_SHRINK_RUNS = 60


@dataclass
class Outcome:
    # Each with the position of its step.
    unlisted: list[tuple[int, Difference]] = field(default_factory=list)
    listed: set[Claim] = field(default_factory=set)
    compared: list[tuple[str, int]] = field(default_factory=list)


class Pair:
    def __init__(self, reference: Broker, sq: Broker, patterns: list[Pattern], verbose: bool) -> None:
        self.reference, self.sq = reference, sq
        self._patterns, self._verbose = patterns, verbose
        self._runs = itertools.count(1)

    def compare(self, steps: list[Step | Receive]) -> Outcome:
        prefix = f"run{next(self._runs):04}-"
        with ThreadPoolExecutor(2) as pool:
            theirs, ours = pool.map(lambda broker: Run(broker, prefix).execute(steps), (self.reference, self.sq))
        outcome = Outcome()
        for (position, step, expected), (_, _, got) in zip(theirs, ours, strict=True):
            if self._verbose:
                print(f"{step.api} v{step.version}, {step.case!r}\n  Kafka: {expected}\n  sq:    {got}")
            if "Failure" not in got:
                outcome.compared.append((step.api, step.version))
            has_ended = False
            for path, *values in differences(expected, got):
                difference = Difference(step.api, str(step.version), step.case, path, *map(str, values))
                patterns = [pattern for pattern in self._patterns if pattern.matches(difference)]
                outcome.listed.update(*(pattern.claims(difference) for pattern in patterns))
                has_ended |= any(pattern.ends_sequence for pattern in patterns)
                if not patterns:
                    outcome.unlisted.append((position, difference))
            if has_ended:
                break
        return outcome

    def shrink(self, steps: list[Step | Receive], position: int, difference: Difference) -> list[Step | Receive]:
        """Removes ever smaller runs of earlier steps, as long as the same field of the same case differs."""

        def kind(each: Difference) -> tuple[str, str, str]:
            return each.api, each.case, each.field

        before, last = steps[:position], steps[position]
        size, runs = len(before), 0
        while size:
            start = 0
            while start < len(before) and runs < MAX_SHRINK_RUNS:
                runs += 1
                fewer = before[:start] + before[start + size :]
                found = self.compare([*fewer, last]).unlisted
                if any(at == len(fewer) and kind(each) == kind(difference) for at, each in found):
                    before = fewer
                else:
                    start += size
            size //= 2
        return [*before, last]


@contextlib.contextmanager
def start(sq: Path, version: str, count: int, directory: Path) -> Iterator[tuple[Broker, Broker]]:
    """Yields the first of `count` brokers of Kafka and of sq. Clusters are not prepared for logins or groups."""
    protocol = Protocol(kafka.class_path(version))
    directory.mkdir()
    keys = directory / "keys.json"
    keys.write_text(issuer.key_set())
    config = SQ_SETTINGS.format(issuer=issuer, keys=keys)
    settings = KAFKA_SETTINGS | {"sasl.oauthbearer.jwks.endpoint.url": keys.as_uri()}
    java = (*kafka.TEST_JAVA, f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={keys.as_uri()}")
    alone = count == 1
    cluster = Cluster(sq, directory, config, standalone=True, listeners=WITH_SASL) if alone else Cluster(sq, directory)
    with (
        contextlib.closing(cluster) as ours,
        kafka.Kafka(directory, count, settings=settings, version=version, java=java) as theirs,
    ):
        for _ in range(count):
            ours.add()
        brokers = (
            Broker(protocol, theirs.port, theirs.sasl_port, True),
            Broker(protocol, ours.port, ours.listener_port(1, "SASL_PLAINTEXT"), False),
        )
        for broker in brokers:
            broker.create_barrier()
            if alone:
                broker.prepare(has_share_groups=version == kafka.VERSION)
        yield brokers
        ours.check_alive()
