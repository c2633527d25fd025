"""Which clients there are, how each is started, and what each can do."""

import os
from dataclasses import dataclass, field
from pathlib import Path

from .dataset import Traits

HERE = Path(__file__).resolve().parent.parent
ROOT = HERE.parents[3]
TOOLS = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "clients"
PYTHON = TOOLS / "venv" / "bin" / "python"
GO_CLIENT = TOOLS / "go" / "sq-client-go"
# The share worker by the name of the `.mod` file that pins its franz-go.
GO_SHARE_WORKERS = {name: GO_CLIENT.with_name(f"sq-share-{name}") for name in ("go", "franz-1.21")}
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
# pip and npm have their packages here; see `install.py`.
ENVIRONMENT = dict(os.environ, SQ_NODE_MODULES=str(TOOLS / "node"), KAFKAJS_NO_PARTITIONER_WARNING="1")


@dataclass(frozen=True)
class Kind:
    name: str
    command: tuple
    traits: Traits = field(default_factory=Traits)
    # Without an interface of its own for it, topics are created with `sq topic create`.
    creates: bool = True
    # Without one to delete records, it is not tried.
    purges: bool = True
    # Whether it tells the low watermark that the broker answers a deletion with.
    tells_watermark: bool = True
    # Whether its consumer asks where an epoch ends (KIP-320), and goes back if what it read is gone.
    goes_back: bool = False
    # Whether it has an idempotent producer.
    idempotent: bool = True
    # Whether its consumer tells its position, which can be past the last record.
    tells_position: bool = True
    # Whether its adapter reads the security settings in `SQ_TEST_PROPERTIES`.
    authenticates: bool = True
    # Who reads from the end and who from the start: itself, unless it can read only as a group's member.
    tail_reader: str = ""
    start_reader: str = ""


def _python(script):
    return (str(PYTHON), str(HERE / "clients" / script))


def _go(name, **more):
    return Kind(name, (str(GO_CLIENT), name), tells_position=False, authenticates=False, **more)


_JAVA = ("java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{TOOLS}/java/classes:{TOOLS}/java/lib/*")

KINDS = {
    kind.name: kind
    for kind in (
        Kind(
            "kcat",
            _python("kcat_client.py"),
            # It reads text; a line with neither key nor value is no record to it.
            Traits(binary=False, timestamps=False, run=500, keyless=()),
            creates=False,
            purges=False,
        ),
        Kind("rdkafka", (str(TOOLS.parent / "debug" / "sq-client-rdkafka"),)),
        Kind("confluent-kafka", _python("confluent_client.py"), goes_back=True),
        Kind(
            "kafka-python",
            _python("kafkapython_client.py"),
            # Its producer refuses a header without a value, and a record without key and value.
            Traits(null_header_values=False, keyless=("empty",)),
        ),
        Kind("aiokafka", _python("aiokafka_client.py"), Traits(keyless=("empty",))),
        Kind("java", (*_JAVA, "SqClient"), goes_back=True),
        Kind(
            "kafkajs",
            ("node", str(HERE / "clients" / "kafkajs" / "client.js")),
            # It takes headers as an object: names that come again are put side by side.
            Traits(null_header_values=False, repeated_headers=False),
            tail_reader="confluent-kafka",
            start_reader="java",
            tells_watermark=False,
            tells_position=False,
        ),
        _go("franz-go", goes_back=True),
        # Its reader returns an empty key, value or header value as null.
        _go("kafka-go", traits=Traits(empty_fields=False), purges=False, idempotent=False),
        _go("sarama", tells_watermark=False),
    )
}
