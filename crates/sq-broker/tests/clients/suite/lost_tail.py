"""Consumers that have read what a power failure took, and what was written in its place.

Nothing here can cut the power. So the broker gets SIGKILL, and the log's directory is put back to how it was before
the last records: to its clients that is the same.
"""

import shutil
import time

from . import compare, wire
from .clients import ENVIRONMENT
from .lines import Record
from .process import Client, ClientFailed

TOPIC = "lost-tail"
PATIENCE = 60
KEPT, LOST, NEW = 100, 50, 60


def problems(broker, kinds):
    """What each client's consumer got wrong, by its name."""
    base_ms = int(time.time() * 1000)
    written = [Record(base_ms + at, b"key", b"%d" % at, ()) for at in range(KEPT + LOST + NEW)]
    broker.create_topic(TOPIC, 1, [])
    _produce(broker, written[:KEPT])
    broker.stop()
    log, before = broker.data_dir / TOPIC, broker.data_dir.parent / TOPIC
    shutil.copytree(log, before)
    broker.start()
    _produce(broker, written[KEPT : KEPT + LOST])
    words = ("consume", broker.address, TOPIC, "start", str(len(written)))
    readers = {kind.name: Client(f"{kind.name} {TOPIC}", [*kind.command, *words], ENVIRONMENT) for kind in kinds}
    try:
        for reader in readers.values():
            reader.wait_records(KEPT + LOST, PATIENCE)
        broker.kill()
        shutil.rmtree(log)
        before.rename(log)
        # After a real power failure no offset checkpoint would cover the lost records.
        shutil.rmtree(broker.data_dir / "@offsets", ignore_errors=True)
        broker.start()
        _produce(broker, written[KEPT + LOST :])
        # The new records begin where the lost ones did, in front of where the consumers stand.
        expected = [*enumerate(written[: KEPT + LOST]), *enumerate(written[KEPT + LOST :], KEPT)]
        return {name: _compared(expected, reader) for name, reader in readers.items()}
    finally:
        for reader in readers.values():
            reader.kill()


def _produce(broker, records):
    with wire.Connection(broker.port) as connection:
        connection.produce(TOPIC, 0, records)


def _compared(expected, reader):
    try:
        reader.finish(PATIENCE)
    except ClientFailed as error:
        return [error, *compare.records(expected, reader.records, (0, 0))]
    return compare.records(expected, reader.records, (0, 0))
