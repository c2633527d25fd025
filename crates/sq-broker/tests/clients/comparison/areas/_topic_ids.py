"""Turns a request with topic names into one with topic ids."""

from dataclasses import replace
from typing import Any

from ..steps import Step, topic_id

WITH_TOPIC_IDS = {"Produce": 13, "OffsetCommit": 10, "OffsetFetch": 10, "TxnOffsetCommit": 6}


def _with_ids(value: Any) -> Any:
    if isinstance(value, list):
        return [_with_ids(item) for item in value]
    if isinstance(value, dict) and "Name" in value:
        return {"TopicId": topic_id(value["Name"])} | value
    return {key: _with_ids(item) for key, item in value.items()} if isinstance(value, dict) else value


def by_id(step: Step) -> Step:
    """Leaves a step alone unless it is in the last version with names."""
    if WITH_TOPIC_IDS.get(step.api) != step.version + 1:
        return step
    return replace(step, version=step.version + 1, body=_with_ids(step.body))
