"""A transactional Spring Kafka listener outputs each input once, despite rollbacks and crashes."""

from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType

from suite.checks import TIMEOUT, CheckFailed

from .feed import PARTITIONS, Feed
from .java_program import JavaProgram
from .pipeline import Pairs, Pipeline, key
from .reading import Reader
from .stage import Stage, check_equal

ARTIFACTS = (
    "org.slf4j:slf4j-api:2.0.20",
    "org.slf4j:slf4j-simple:2.0.20",
    "org.springframework.kafka:spring-kafka:4.2.1",
)
PROGRAM = JavaProgram("spring", "SqSpring", ARTIFACTS)


def copies(count: int) -> Pairs:
    return ((key(number), b"%d" % number) for number in range(count))


def check_declared(stage: Stage, topic: str) -> None:
    """The topic must be as SqSpring.java declares it."""
    admin = AdminClient(stage.client_settings)
    (described,) = admin.describe_configs([ConfigResource(ResourceType.TOPIC, topic)]).values()
    got = [len(stage.leaders(topic)), described.result(TIMEOUT)["retention.ms"].value]
    check_equal(f"the partitions and retention of {topic}", got, [PARTITIONS, "3600000"])


def run(stage: Stage) -> None:
    feed = Feed(stage, key)
    stage.topic("create", "existing", {"retention.ms": "60000"}, "--partitions=1")
    application = PROGRAM.start(stage)
    # The reader waits until KafkaAdmin has created the topic.
    pipeline = Pipeline(stage, "spring", feed, Reader(stage, "output"))
    pipeline.wait_progress()
    check_declared(stage, "output")
    check_declared(stage, "existing")

    stage.crash(stage.transaction_coordinator("spring-0"), pipeline.wait_progress)
    application.kill()
    PROGRAM.start(stage)
    pipeline.wait_progress()
    pipeline.check(copies)
    if sum(len(batch.records) for batch in stage.stored("output")) <= feed.count:
        raise CheckFailed("the output has no aborted record")
