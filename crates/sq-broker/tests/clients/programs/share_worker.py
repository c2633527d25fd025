"""A worker of the share group `workers`: `share_worker.py BOOTSTRAP MODE`. ../README.md describes it."""

import sys

from confluent_kafka import AcknowledgeType, ShareConsumer


def verdict(number: int, delivery: int) -> AcknowledgeType:
    if number % 200 == 7 or (number % 10 == 3 and delivery == 1):
        return AcknowledgeType.RELEASE
    return AcknowledgeType.REJECT if number % 50 == 14 else AcknowledgeType.ACCEPT


def main(bootstrap: str, mode: str) -> None:
    settings = {"bootstrap.servers": bootstrap, "group.id": "workers", "reconnect.backoff.max.ms": 500}
    consumer = ShareConsumer(settings | {"share.acknowledgement.mode": mode, "max.poll.records": 20})
    consumer.subscribe(["input"])
    while True:
        decided = []
        for message in consumer.poll(1):
            if message.error():
                print(message.error(), flush=True)
                continue
            number, delivery = int(message.value() or b""), message.delivery_count() or 0
            kind = verdict(number, delivery) if mode == "explicit" else AcknowledgeType.ACCEPT
            line = f"{number} {message.partition()} {message.offset()} {delivery} {kind.name}"
            print("decided", line, flush=True)
            decided.append((message.partition(), line))
            if mode == "explicit":
                consumer.acknowledge(message, kind)
        stored = {partition.partition for partition, error in consumer.commit_sync(10).items() if error is None}
        for partition, line in decided:
            if partition in stored:
                print("confirmed", line, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
