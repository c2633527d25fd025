"""Runs one sequence against one broker.

1. Each step's body gets the run's prefix and the broker's own ids, and is sent.
2. A response that only asks the client to try again is not kept, and the request is repeated.
3. Kafka applies a metadata change after it has responded, so the run then waits until a later change is visible.
"""

import contextlib
import hashlib
import socket
import struct
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID

from suite.checks import CheckFailed, wait_until
from suite.kafka import PASSWORDS
from suite.wire import WireError

from .codec import Message, Protocol
from .normalize import Normalizer
from .steps import Receive, Step, create_topic

RESPONSE_SECONDS = 60
UNTIL_SECONDS = 20
COORDINATOR_LOAD_IN_PROGRESS, CONCURRENT_TRANSACTIONS = 14, 51
METADATA_CHANGES = {"CreateTopics", "DeleteTopics", "CreatePartitions", "AlterConfigs", "IncrementalAlterConfigs"}
METADATA_CHANGES |= {"CreateAcls", "DeleteAcls", "AlterUserScramCredentials", "AlterClientQuotas"}
# Its prefix is that of no run, so listings leave it out.
BARRIER = {"ResourceType": 2, "ResourceName": "run0000-barrier"}


def error_codes(value: object) -> Iterator[int]:
    if isinstance(value, dict):
        yield from (code for key, code in value.items() if key.endswith("ErrorCode"))
        value = list(value.values())
    for item in value if isinstance(value, list) else ():
        yield from error_codes(item)


def scram_credential(user: str, password: str) -> Message:
    """For SCRAM-SHA-256."""
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), b"salt", 4096)
    return {"Name": user, "Mechanism": 1, "Iterations": 4096, "Salt": b"salt", "SaltedPassword": salted}


class Connection:
    """One request at a time. What is not a valid response is returned as a message with the field `Failure`."""

    def __init__(self, protocol: Protocol, port: int) -> None:
        self._protocol = protocol
        self._socket = socket.create_connection(("127.0.0.1", port), RESPONSE_SECONDS)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream = self._socket.makefile("rb")
        self._correlation_id = 0
        self._sent = ("", 0)

    def close(self) -> None:
        self._stream.close()
        self._socket.close()

    def send(self, api: str, version: int, body: Message) -> None:
        self._correlation_id += 1
        self._sent = (api, version)
        frame = self._protocol.encode_request(api, version, self._correlation_id, "differential", body)
        with contextlib.suppress(ConnectionError):
            self._socket.sendall(frame)

    def receive(self) -> Message:
        try:
            size = self._stream.read(4)
            if len(size) < 4:
                return {"Failure": "closed"}
            frame = self._stream.read(struct.unpack(">i", size)[0])
            return self._protocol.decode_response(*self._sent, self._correlation_id, frame)
        except ConnectionError:
            return {"Failure": "closed"}
        except (TimeoutError, ValueError) as error:
            return {"Failure": str(error)}

    def call(self, api: str, version: int, body: Message) -> Message:
        self.send(api, version, body)
        if api == "Produce" and body.get("Acks", 0) == 0:
            # There is no response, so another request shows whether the connection stayed open.
            response = self.call("ApiVersions", 0, {})
            return response if "Failure" in response else {}
        return self.receive()


@dataclass
class Broker:
    protocol: Protocol
    port: int
    sasl_port: int
    is_kafka: bool
    _changes: int = 0
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def call(self, api: str, version: int, body: Message) -> Message:
        """For requests that are not compared."""
        with contextlib.closing(Connection(self.protocol, self.port)) as connection:
            response = connection.call(api, version, body)
        if "Failure" in response:
            raise CheckFailed(f"{api} to {'Kafka' if self.is_kafka else 'sq'}: {response['Failure']}")
        return response

    def create_barrier(self) -> None:
        """Creates the topic that `settle` changes."""
        self.call("CreateTopics", 4, create_topic(str(BARRIER["ResourceName"])).body)

    def prepare(self, has_share_groups: bool) -> None:
        """Creates the users, and waits until the coordinators work."""
        for user, password in PASSWORDS.items():
            self.call("AlterUserScramCredentials", 0, {"Upsertions": [scram_credential(user, password)]})
        name = {"TransactionalId": BARRIER["ResourceName"], "TransactionTimeoutMs": 1000}
        requests: list[tuple[str, int, Message]] = [("FindCoordinator", 1, {"Key": "x", "KeyType": n}) for n in (0, 1)]
        requests += [("OffsetFetch", 2, {"GroupId": "x"}), ("InitProducerId", 0, name)]
        if has_share_groups:
            # This makes Kafka create its share state topic, which listings would otherwise show only at times.
            topics = [{"TopicName": BARRIER["ResourceName"], "Partitions": [{"PartitionIndex": 0}]}]
            requests.append(("AlterShareGroupOffsets", 0, {"GroupId": BARRIER["ResourceName"], "Topics": topics}))
        wait_until(lambda: not any(any(error_codes(self.call(*each))) for each in requests), "the coordinators work")

    def settle(self) -> None:
        """Waits until Kafka has applied every earlier metadata change. sq must do so before it responds."""
        if not self.is_kafka:
            return
        # The first change can be visible while others of the same batch are still being applied.
        for _ in range(2):
            with self._lock:
                self._changes += 1
                value = 10**9 + self._changes
                change = BARRIER | {"Configs": [{"Name": "retention.ms", "Value": str(value)}]}
                self.call("IncrementalAlterConfigs", 0, {"Resources": [change]})
            deadline = time.monotonic() + RESPONSE_SECONDS
            while self._visible_change() < value:
                if time.monotonic() > deadline:
                    raise CheckFailed("Kafka does not apply metadata changes")
                time.sleep(0.002)

    def _visible_change(self) -> int:
        resource = BARRIER | {"ConfigurationKeys": ["retention.ms"]}
        configs = self.call("DescribeConfigs", 1, {"Resources": [resource]})["Results"][0]["Configs"]
        return int(configs[0]["Value"]) if configs else 0


class Run:
    def __init__(self, broker: Broker, prefix: str) -> None:
        self.broker, self.prefix = broker, prefix
        self.saved: dict[str, Message] = {}
        self._normalizer = Normalizer(prefix)
        self._topic_ids: dict[str, UUID] = {}
        self._connections: dict[str, Connection] = {}
        self._deferred: dict[str, Step] = {}

    def topic_id(self, name: str) -> UUID:
        request = self.resolve({"Topics": [{"Name": name}], "AllowAutoTopicCreation": False})
        (topic,) = self.broker.call("Metadata", 12, request)["Topics"]
        if not topic["ErrorCode"]:
            self._topic_ids[name] = topic["TopicId"]
        found = self._topic_ids.setdefault(name, UUID(int=1000 + len(self._topic_ids)))
        self._normalizer.number("id", found, name)
        return found

    def resolve(self, value: Any) -> Any:
        if callable(value):
            return self.resolve(value(self))
        if isinstance(value, dict):
            return {key: self.resolve(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self.resolve(item) for item in value]
        return value.replace("~", self.prefix) if isinstance(value, str) else value

    def _connection(self, name: str) -> Connection:
        if name not in self._connections:
            port = self.broker.sasl_port if name.startswith("sasl") else self.broker.port
            self._connections[name] = Connection(self.broker.protocol, port)
        return self._connections[name]

    def _call(self, step: Step) -> Message:
        deadline = time.monotonic() + UNTIL_SECONDS
        while True:
            response = self._connection(step.connection).call(step.api, step.version, self.resolve(step.body))
            is_busy = {COORDINATOR_LOAD_IN_PROGRESS, CONCURRENT_TRANSACTIONS} & set(error_codes(response))
            if "Failure" in response or time.monotonic() > deadline:
                return response
            if not is_busy and (step.until is None or step.until(response)):
                return response
            time.sleep(0.02)

    def _take(self, step: Step | Receive) -> tuple[Step, Message] | None:
        deferred = self._deferred.pop(step.connection, None)
        if isinstance(step, Receive):
            return (deferred, self._connections[step.connection].receive()) if deferred else None
        if deferred:
            # Shrinking removed its `Receive`.
            self._connections.pop(step.connection).close()
        if step.defer:
            self._connection(step.connection).send(step.api, step.version, self.resolve(step.body))
            self._deferred[step.connection] = step
            return None
        response = self._call(step)
        is_change = step.api in METADATA_CHANGES and not step.body.get("ValidateOnly")
        if is_change or step.body.get("AllowAutoTopicCreation"):
            self.broker.settle()
        return step, response

    def execute(self, steps: list[Step | Receive]) -> list[tuple[int, Step, Message]]:
        """Returns the position, request and normalized response of each step that has one."""
        results = []
        try:
            for position, step in enumerate(steps):
                if taken := self._take(step):
                    request, response = taken
                    self.saved[step.save or request.save] = response
                    if "Failure" in response:
                        self._connections.pop(step.connection).close()
                    if self._normalizer.has_unnamed_topic(response):
                        for topic in self._topics():
                            self._normalizer.number("id", topic["TopicId"], topic["Name"])
                    try:
                        results.append((position, request, self._normalizer.apply(request.view(response))))
                    except WireError as error:
                        results.append((position, request, {"Failure": str(error)}))
        finally:
            for connection in self._connections.values():
                connection.close()
        self._delete_topics()
        return results

    def _topics(self) -> list[Message]:
        topics = self.broker.call("Metadata", 12, {"Topics": None})["Topics"]
        return [topic for topic in topics if self.prefix in topic["Name"]]

    def _delete_topics(self) -> None:
        if names := [topic["Name"] for topic in self._topics()]:
            self.broker.call("DeleteTopics", 1, {"TopicNames": names, "TimeoutMs": 30_000})
