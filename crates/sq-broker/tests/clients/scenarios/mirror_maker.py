"""Moves from a real Kafka to sq with MirrorMaker 2, by the settings and steps in the manual's migrating.md.

1. Kafka holds records that are older than sq's default retention. Only its broker setting keeps them.
2. MirrorMaker 2 copies them and what follows, while a broker of sq crashes.
3. The topics' settings are compared and completed.
4. The producers stop. One group reads to the end, and another stays behind.
5. MirrorMaker 2 stops, and the producers and groups go on with sq.
"""

import json
import re
from pathlib import Path

from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic, ResourceType

from suite import kafka, maven, wire
from suite.checks import TIMEOUT, CheckFailed
from suite.clients import ROOT

from .moving import KAFKA_SETTINGS, PARTITIONS, ROUND, TOPICS, Applications, Partition, wait_retention_check
from .stage import Program, Stage, check_equal

VERSION = "4.1.1"
MANUAL = ROOT / "sq" / "docs" / "migrating.md"


def class_path() -> str:
    return maven.fetch("mirror-maker", (*kafka.LOGGING, f"org.apache.kafka:connect-mirror:{VERSION}"))


def code_block(language: str) -> str:
    (block,) = re.findall(rf"^```{language}\n(.*?)^```", MANUAL.read_text(), re.MULTILINE | re.DOTALL)
    return block


def broker_config(_directory: Path, _nodes: int) -> str:
    """Frequent checks let a wrong retention delete records during the test."""
    return f"retention_check_interval_ms = 200\n{code_block('toml')}"


def is_excluded(setting: str) -> bool:
    (patterns,) = re.findall(r"config\.properties\.exclude = (.*)", code_block("properties").replace("\\\n", ""))
    return any(re.fullmatch(pattern.strip(), setting) for pattern in patterns.split(","))


def start_mirror_maker(stage: Stage, source: kafka.Kafka, jvm: tuple[str, ...] = maven.JAVA) -> Program:
    text = code_block("properties")
    for cluster, address in {"kafka": source.bootstrap, "sq": stage.bootstrap}.items():
        text, count = re.subn(rf"(?m)^({cluster}\.bootstrap\.servers = ).*", rf"\g<1>{address}", text)
        check_equal(f"the manual's addresses of {cluster}", [count], [1])
    if stage.nodes == 1:
        text = text.replace("replication.factor = 3", "replication.factor = 1")
    properties = stage.directory / "mm2.properties"
    properties.write_text(text)
    java = (*jvm, "-Xmx1g", "-Dorg.slf4j.simpleLogger.showDateTime=true", "-cp", class_path())
    return stage.start("mirror-maker", *java, "org.apache.kafka.connect.mirror.MirrorMaker", properties)


def wait_copied(stage: Stage, count: int) -> None:
    """Waits until sq has record `count - 1` of every partition."""
    last = b"%d" % (count - 1)
    for topic, partition in PARTITIONS:
        stage.leaders(topic)

        def has_arrived(topic: str = topic, partition: int = partition) -> bool:
            batches = wire.read_compacted(stage.port, topic, partition)
            return any(record.value == last for batch in batches for _, record in batch.records)

        stage.wait(has_arrived, f"record {count - 1} of {topic}-{partition} is on sq")


def different_settings(stage: Stage, admin: AdminClient, topic: str) -> dict[str, str]:
    """Kafka's value of each setting for which `sq topic describe` shows another."""
    (described,) = admin.describe_configs([ConfigResource(ResourceType.TOPIC, topic)]).values()
    wanted = {key: entry.value for key, entry in described.result(TIMEOUT).items()}
    settings = json.loads(stage.command("topic", "describe", topic, "--json"))["settings"]
    return {
        each["key"]: wanted[each["key"]] for each in settings if wanted.get(each["key"], each["value"]) != each["value"]
    }


def lags(stage: Stage, group: str) -> dict[Partition, int]:
    """The lag of each partition in which the group has an offset."""
    try:
        partitions = json.loads(stage.command("group", "describe", group, "--json"))["partitions"]
    except CheckFailed as error:
        if "does not exist" not in str(error):
            raise
        return {}
    return {(each["topic"], each["partition"]): each["lag"] for each in partitions if each["committed"] is not None}


def check_moved(old: Applications, new: Applications, behind: int) -> None:
    """`behind` is the first record that the lagging group had not read."""
    originals, copies = old.records(), new.records()
    new.write()
    # Where the lagging group has no translated offset, the manual has it start from the beginning.
    resumed, repeated = new.consume("billing"), new.consume("audit", "earliest")
    for each in PARTITIONS:
        check_equal(f"{each} on Kafka", [record.number for record in originals[each]], range(old.count))
        # MirrorMaker 2 is not idempotent, so a crash can repeat records.
        check_equal(f"{each} on sq", [*dict.fromkeys(copies[each])], originals[each])
        check_equal(f"what the group reads from {each}", resumed[each], range(old.count, new.count))
        unread = sorted({number for number in repeated[each] if number >= behind})
        check_equal(f"what the lagging group reads from {each}", unread, range(behind, new.count))


def run(stage: Stage) -> None:
    # MirrorMaker 2 keeps topics in Kafka too, with the same replication factor.
    source = stage.cleanup.enter_context(kafka.Kafka(stage.directory, min(stage.nodes, 3), KAFKA_SETTINGS))
    on_kafka = stage.client_settings | {"bootstrap.servers": source.bootstrap}
    admin = AdminClient(on_kafka)
    for created in admin.create_topics([NewTopic(name, 2, config=config) for name, config in TOPICS.items()]).values():
        created.result(TIMEOUT)
    old = Applications(stage, on_kafka)
    for _ in range(5):
        old.write()
    old.consume("billing", "earliest", stop=ROUND)
    behind = old.count // 2
    old.consume("audit", "earliest", stop=behind)

    def wait_progress() -> None:
        old.write()
        wait_copied(stage, old.count)

    # The manual's step 1.
    mirror_maker = start_mirror_maker(stage, source)
    wait_progress()
    leader = stage.leaders("orders")[0]
    old.write()
    stage.crash(leader, wait_progress)

    # Step 2.
    for topic in TOPICS:
        missing = {key: value for key, value in different_settings(stage, admin, topic).items() if not is_excluded(key)}
        check_equal(f"the settings that {topic} lacks", [*missing], ["retention.bytes"])
        stage.topic("alter", topic, missing)

    # Steps 3 and 4.
    old.consume("billing")
    wait_copied(stage, old.count)
    stage.wait(lambda: lags(stage, "billing") == dict.fromkeys(PARTITIONS, 0), "the group has a lag of 0 on sq")

    # Step 5.
    mirror_maker.kill()
    for topic in TOPICS:
        missing = different_settings(stage, admin, topic)
        if timestamps := {key: missing[key] for key in missing if key.startswith("message.timestamp.")}:
            stage.topic("alter", topic, timestamps)
    wait_retention_check(stage)
    check_moved(old, Applications(stage, stage.client_settings, old.count), behind)
