"""kafka-python 2.0.2, which sends bare SASL tokens after SaslHandshake v0. It only produces."""

import sys

from command import PATIENCE, acknowledge, run

from suite.client_security import python_security
from suite.clients import TOOLS
from suite.lines import Record


def produce(bootstrap: str, topic: str, _codec: str, _idempotent: bool, records: list[Record]) -> None:
    sys.path.insert(0, str(TOOLS / "old-kafka-python"))
    import kafka

    if kafka.__version__ != "2.0.2":
        sys.exit("kafka-python 2.0.2 is missing; run install.py")
    producer = kafka.KafkaProducer(bootstrap_servers=bootstrap, **python_security())
    pending = [producer.send(topic, record.value, record.key, partition=0) for record in records]
    for index, future in enumerate(pending):
        acknowledge(index, future.get(PATIENCE).offset)


run(produce=produce)
