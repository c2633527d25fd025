"""SqTraffic.java with librdkafka: `traffic.py BOOTSTRAP PROTOCOL`. Only the producer of `consumer` is idempotent."""

import itertools
import sys
from typing import Any

from confluent_kafka import Consumer, Producer


def report(error: Any, message: Any) -> None:
    print(f"failed {error}" if error else f"acked {message.value().decode()}", flush=True)


def main(bootstrap: str, protocol: str) -> None:
    name, common = f"librdkafka-{protocol}", {"bootstrap.servers": bootstrap}
    producer = Producer(common | {"enable.idempotence": protocol == "consumer"})
    consumer = Consumer(common | {"group.id": name, "group.protocol": protocol})
    consumer.subscribe(["orders"])
    for number in itertools.count():
        value = f"{name}-{number}".encode()
        producer.produce("orders", value, value, on_delivery=report)
        producer.poll(0)
        for message in consumer.consume(1000, 0.02):
            print(f"error {message.error()}" if message.error() else f"read {(message.value() or b'').decode()}")


if __name__ == "__main__":
    main(*sys.argv[1:])
