"""What a sequence is made of.

In every string of a request, `~` stands for a prefix that is new in each run, so that runs share no topic or group. A
value in a body may be a function of the `Run`, for ids that each broker chooses itself. Shrinking removes steps, so
such a function must also work when the step that it refers to did not run.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .codec import Message

if TYPE_CHECKING:
    from .run import Run

PREFIX_LENGTH = 8
# A time for records: within the default retention, and too old to be taken for the broker's clock.
PAST_MS = (int(time.time()) // 86_400 - 1) * 86_400_000


@dataclass(frozen=True, eq=False)
class Step:
    """One request. `case` says what it tries; reports and the list of differences name it."""

    case: str
    api: str
    version: int
    body: Message = field(default_factory=dict)
    # Saves the response under this name, for `saved`.
    save: str = ""
    # A name that starts with "sasl" connects to the SASL listener. A closed connection is opened again.
    connection: str = "main"
    # Sends the request, and leaves its response to a later `Receive`.
    defer: bool = False
    # Repeats the request until its response satisfies this, for what a broker does in the background.
    until: Callable[[Message], object] | None = None
    # Turns the response into what is compared.
    view: Callable[[Message], Message] = lambda response: response


@dataclass(frozen=True, eq=False)
class Receive:
    """Reads the response to the deferred request of a connection."""

    connection: str
    save: str = ""


@dataclass(frozen=True)
class Sequence:
    name: str
    steps: list[Step | Receive]
    # For a sequence that changes or reads what `~` does not separate, such as ACLs on the cluster.
    alone: bool = False


def saved(name: str, *path: str | int, default: Any) -> Callable[[Run], Any]:
    """A field of a saved response."""

    def look_up(run: Run) -> Any:
        try:
            value: Any = run.saved[name]
            for key in path:
                value = value[key]
        except LookupError, TypeError:
            return default
        return value

    return look_up


def topic_id(name: str) -> Callable[[Run], Any]:
    """The id that a topic has or last had. A topic that never existed gets an unknown id."""
    return lambda run: run.topic_id(name)


def name_of_length(length: int) -> str:
    return "~" + "n" * (length - PREFIX_LENGTH)


def create_topic(name: str, partitions: int = 1, settings: dict[str, str] | None = None) -> Step:
    configs = [{"Name": key, "Value": value} for key, value in (settings or {}).items()]
    topic = {"Name": name, "NumPartitions": partitions, "ReplicationFactor": 1, "Configs": configs}
    # Version 4 is the last whose response does not list the settings.
    return Step("set-up", "CreateTopics", 4, {"Topics": [topic], "timeoutMs": 30_000})
