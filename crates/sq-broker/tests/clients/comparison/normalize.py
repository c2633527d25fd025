"""Removes ids, addresses and times from a response, and lists what then differs between two of them."""

import re
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any
from uuid import UUID

from kafka.errors import for_code

from . import batches
from .codec import Message

PREFIX = re.compile(r"run\d{4}-")
# The wording of errors is each broker's own.
DROPPED = {"ErrorMessage", "BatchIndexErrorMessage", "AcknowledgeErrorMessage", "ThrottleTimeMs"}
# Only whether these are set is compared.
HIDDEN = {"Host", "Port", "ClientHost", "ClusterId", "LogDir"}
HIDDEN |= {"Documentation", "FinalizedFeaturesEpoch", "UsableBytes"}
HIDDEN |= {"Epoch", "LeaderEpoch", "PartitionLeaderEpoch", "CoordinatorEpoch"}
# These are numbered in the order in which a run meets them, so that equal ids stay equal.
NUMBERED = {"ProducerId": "producer", "MemberId": "member", "Leader": "member"}
UNSET = (None, "", -1, UUID(int=0))
# The order of a list is not compared if its items have some of these fields. Items are matched by them.
IDENTITY = ["ResourceType", "ResourceName", "PatternType", "Principal", "Operation", "PermissionType"]
IDENTITY += ["Name", "Topic", "TopicName", "Key", "GroupId", "TransactionalId", "User", "Mechanism", "ApiKey"]
IDENTITY += ["EntityType"]
IDENTITY += ["PartitionIndex", "Partition", "Index", "PartitionId"]
ORDERED = {"Records", "Synonyms"}
NOW_MS = 30 * 60_000


class Normalizer:
    """For the responses of one broker in one run."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._labels: dict[tuple[str, object], str] = {}
        self._counts: Counter[str] = Counter()

    def number(self, kind: str, value: object, owner: str = "") -> str:
        """Ids count for each owner, so that a topic which only one broker has does not shift the others."""
        if (kind, value) not in self._labels:
            name = f"{owner} {kind}".strip().replace(self._prefix, "~")
            self._counts[name] += 1
            self._labels[kind, value] = f"<{name} {self._counts[name]}>"
        return self._labels[kind, value]

    def has_unnamed_topic(self, value: object) -> bool:
        """Whether a topic first appears by its id alone. Its number would then depend on the order of a list."""
        if isinstance(value, dict):
            is_new = value.get("TopicId") not in UNSET and ("id", value["TopicId"]) not in self._labels
            return (is_new and not _topic_name(value)) or any(map(self.has_unnamed_topic, value.values()))
        return isinstance(value, list) and any(map(self.has_unnamed_topic, value))

    def _is_foreign(self, item: object) -> bool:
        """Whether an item of a listing belongs to another run."""
        values = [*item.values(), str(item.get("Entity"))] if isinstance(item, dict) else [item]
        prefixes = {found for value in values if isinstance(value, str) for found in PREFIX.findall(value)}
        return bool(prefixes) and self._prefix not in prefixes

    def apply(self, value: Any, name: str = "") -> Any:
        if name == "Records" and isinstance(value, bytes):
            value = batches.describe(value)
        if isinstance(value, dict):
            if aborted := value.get("AbortedTransactions"):
                # Kafka may also list transactions that begin beyond what a consumer can read.
                readable = [each for each in aborted if each["FirstOffset"] < value["LastStableOffset"]]
                value = value | {"AbortedTransactions": readable}
            if value.get("TopicId") not in UNSET:
                self.number("id", value["TopicId"], _topic_name(value))
            # The host of an ACL is not a broker's address.
            kept = {"Host": value["Host"]} if "PermissionType" in value else {}
            return {key: self.apply(item, key) for key, item in value.items() if key not in DROPPED} | kept
        if isinstance(value, list):
            items = [item for item in value if not self._is_foreign(item)]
            if name not in ORDERED:
                items.sort(key=lambda item: _identity(item) if isinstance(item, dict) else str(item))
            return [self.apply(item, name) for item in items]
        return self._scalar(value, name)

    def _scalar(self, value: Any, name: str) -> Any:
        if name.endswith("ErrorCode"):
            error = for_code(value)
            return "NONE" if value == 0 else error.message if error.errno == value and error.message else value
        if value in UNSET:
            return value
        if name in HIDDEN or (name in ("SessionId", "SessionLifetimeMs") and value):
            return "<set>"
        if name == "AuthBytes":
            # SCRAM's nonce and signature are random.
            return re.sub(rb"^([rv]=)[^,]+", rb"\1<set>", value)
        if name in NUMBERED or isinstance(value, UUID):
            return self.number(NUMBERED.get(name, "id"), value)
        if isinstance(value, int) and abs(value - time.time() * 1000) < NOW_MS:
            return "<now>"
        if isinstance(value, bytes):
            return value.replace(self._prefix.encode(), b"~")
        return value.replace(self._prefix, "~") if isinstance(value, str) else value


def _topic_name(item: Message) -> str:
    return str(item.get("Name") or item.get("TopicName") or "")


def _identity(item: Message) -> str:
    keys = [*IDENTITY, "Host"] if "PermissionType" in item else IDENTITY
    return ",".join(str(item[key]) for key in keys if item.get(key) is not None)


def _by_identity(items: list[Message], is_ordered: bool) -> Message:
    """Items without an identity, and repeated ones, are matched by position, or by a numbered id."""
    seen: Counter[str] = Counter()
    indexed = {}
    for item in items:
        ids = (str(item[key]) for key in ("MemberId", "TopicId", "ProducerId") if key in item)
        identity = "" if is_ordered else _identity(item) or next(ids, "")
        indexed[f"{identity}#{seen[identity]}" if seen[identity] or not identity else identity] = item
        seen[identity] += 1
    return indexed


def differences(kafka: Any, sq: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yields the path and both values. A different error code hides the fields beside it."""
    if kafka == sq:
        return
    if isinstance(kafka, dict) and isinstance(sq, dict):
        if "Failure" in kafka or "Failure" in sq:
            yield "Failure", kafka.get("Failure", "none"), sq.get("Failure", "none")
            return
        errors = [key for key in kafka if key.endswith("ErrorCode") and kafka[key] != sq.get(key)]
        for key in errors or kafka | sq:
            yield from differences(kafka.get(key, "absent"), sq.get(key, "absent"), f"{path}.{key}".lstrip("."))
    elif isinstance(kafka, list) and isinstance(sq, list) and all(isinstance(item, dict) for item in kafka + sq):
        ours, theirs = (_by_identity(items, path.split(".")[-1] in ORDERED) for items in (sq, kafka))
        for key in theirs | ours:
            yield from differences(theirs.get(key, "absent"), ours.get(key, "absent"), f"{path}[{key}]")
    else:
        yield path, kafka, sq
