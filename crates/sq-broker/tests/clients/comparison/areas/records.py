"""Produce, Fetch, ListOffsets, DeleteRecords, OffsetForLeaderEpoch, and InitProducerId without a transactional id."""

import itertools
import random
from collections.abc import Iterator
from dataclasses import replace

from suite.lines import Record
from suite.wire import CODECS

from ..batches import CONTROL, TRANSACTIONAL, batch, compress, numbered, with_body
from ..steps import PAST_MS, Receive, Sequence, Step, saved, topic_id
from ._records import (
    EARLIEST,
    LATEST,
    Place,
    at,
    delete_records,
    end_of_epoch,
    epoch,
    fetch,
    idempotent,
    list_offsets,
    new_producer,
    produce,
    ready_topic,
    since,
)

Steps = Iterator[Step | Receive]
DAY_MS, MAX_INT, MAX_LONG = 86_400_000, 2**31 - 1, 2**63 - 1
LOG_APPEND_TIME, DELETE_HORIZON = 0x08, 0x40
ONE, TWO = batch(numbered(1)), batch(numbered(2))
UNKNOWN = (("~a", 99), ("~a", -1), ("~missing", 0), ("~not valid", 0), ("", 0))
EPOCHS = {"current": epoch(), "next": epoch(1), "negative": -2}
# Neither retention nor compaction may run during a sequence.
KEEP = {"retention.ms": "-1", "min.compaction.lag.ms": str(365 * DAY_MS)}
COMPACT, APPEND_TIME = {"cleanup.policy": "compact"}, {"message.timestamp.type": "LogAppendTime"}


def timed(*timestamps: int, codec: str = "none") -> bytes:
    return batch([Record(timestamp, b"key", b"value", ()) for timestamp in timestamps], codec)


def raw(*records: bytes, codec: str = "none") -> bytes:
    """A batch of short encoded records, which lack their length. A varint below 64 is twice its value."""
    body = b"".join(bytes([2 * len(record)]) + record for record in records)
    return with_body(batch(numbered(len(records)), codec, MaxTimestamp=PAST_MS), compress(codec, body))


def unusual_batches() -> dict[str, bytes]:
    first, third = b"\0\0\0\1\1\0", b"\0\0\4\1\1\0"
    # Null records cannot be compared, because Kafka never responds to them.
    cases = {"no bytes": b"", "two batches": ONE + ONE}
    cases |= {f"cut to {size} bytes": TWO[:size] for size in (11, 16, 60, len(TWO) - 1)}
    cases |= {"bytes after the batch": ONE + b"\0\0\0", "no records": with_body(batch(numbered(1), Count=0), b"")}
    headers = {"Magic": (0, 1, 3, -1), "Length": (-1, 0, 48, MAX_INT), "Crc": (0,), "BaseOffset": (5, -1)}
    headers |= {"Count": (-1, 1, 3), "LastOffsetDelta": (-1, 0, 2), "PartitionLeaderEpoch": (7,), "ProducerId": (-2,)}
    headers |= {"MaxTimestamp": (-1, PAST_MS, PAST_MS + 99), "BaseSequence": (3,), "Attributes": (5, 0x100)}
    for name, values in headers.items():
        for value in values:
            label = f"{name} {value - PAST_MS:+} ms" if value >= PAST_MS else f"{name} {value}"
            cases[label] = batch(numbered(2), "none", 0, **{name: value})
    flags = {"LogAppendTime": LOG_APPEND_TIME, "control": CONTROL, "delete horizon": DELETE_HORIZON}
    cases |= {f"{name} flag": batch(numbered(2), flags=flag) for name, flag in flags.items()}
    cases["transactional flag"] = batch(numbered(1), flags=TRANSACTIONAL)
    for codec in ("none", "gzip"):
        cases |= {
            f"{codec}: too few records": batch(numbered(2), codec, Count=3, LastOffsetDelta=2),
            f"{codec}: too many records": batch(numbered(2), codec, Count=1, LastOffsetDelta=0),
            f"{codec}: offset gap": raw(first, third, codec=codec),
            f"{codec}: record attributes": raw(b"\1" + first[1:], codec=codec),
            f"{codec}: byte after a record": raw(first + b"\0", codec=codec),
            f"{codec}: key beyond its record": raw(b"\0\0\0\x20\1\0", codec=codec),
            f"{codec}: negative header count": raw(first[:-1] + b"\1", codec=codec),
            f"{codec}: null header key": raw(first[:-1] + b"\2\1\1", codec=codec),
        }
    return cases | {f"{codec}: garbage": with_body(batch(numbered(1), codec), b"\7" * 20) for codec in CODECS}


def each_in_a_partition(batches: dict[str, bytes], version: int, settings: dict[str, str]) -> Steps:
    """A batch that only one broker accepts then changes no other case."""
    yield from ready_topic("~a", len(batches), KEEP | settings)
    for partition, (case, data) in enumerate(batches.items()):
        yield produce(case, version, ("~a", partition, data))
        yield fetch(case, 12, at(0, partition))


def producing(version: int) -> Steps:
    yield from ready_topic("~a", 2)
    for acks in (-1, 0, 1, 2, -2):
        yield produce(f"acks {acks}", version, ("~a", 0, TWO), ("~a", 1, ONE), Acks=acks)
        yield produce(f"acks {acks}, unknown topic", version, ("~missing", 0, ONE), Acks=acks)
    yield produce("acks 0, bad checksum", version, ("~a", 0, batch(numbered(1), Crc=0)), Acks=0)
    yield produce("unknown partitions", version, ("~a", 0, ONE), *((*place, ONE) for place in UNKNOWN))
    yield produce("no topics", version)
    yield produce("no partitions", version, TopicData=[{"Name": "~a"}])
    fields = [Record(PAST_MS, key, key, (("", key), ("é", b"x"), ("é", None))) for key in (None, b"", b"\xff")]
    for codec in CODECS:
        yield produce(f"codec {codec}", version, ("~a", 0, batch(fields, codec)))
    for timeout_ms in (0, -1):
        yield produce(f"timeout {timeout_ms}", version, ("~a", 0, ONE), TimeoutMs=timeout_ms)
    yield fetch("what was produced", 12, at(0), at(0, 1))
    yield produce("repeated partition", version, ("~a", 0, ONE), ("~a", 0, TWO))


def under_settings(settings: dict[str, str]) -> Steps:
    yield from ready_topic("~a", 1, KEEP | settings)
    keyless = [Record(PAST_MS, key, b"value", ()) for key in (None, b"", None)]
    for codec in CODECS if "compression.type" in settings else ("none", "gzip"):
        yield produce(f"codec {codec}", 12, ("~a", 0, timed(PAST_MS + 5, PAST_MS + 9, PAST_MS, codec=codec)))
        yield produce(f"codec {codec}, null keys", 8, ("~a", 0, batch(keyless, codec)))
    yield from (fetch("what was produced", version, at(0)) for version in (9, 10))
    yield list_offsets("by time", 10, since(PAST_MS + 6))
    yield delete_records("by cleanup policy", 2, ("~a", 0, 1))


def sizes(settings: dict[str, str]) -> Steps:
    limit = int(settings.get("max.message.bytes", 1_048_588))
    yield from ready_topic("~a", 1, settings)
    overhead = len(batch([Record(PAST_MS, None, bytes(limit), ())])) - limit
    for codec, extra in (("none", 0), ("none", 1), ("gzip", 1)):
        data = batch([Record(PAST_MS, None, bytes(limit - overhead + extra), ())], codec)
        yield produce(f"codec {codec}, {extra} bytes over the limit", 12, ("~a", 0, data))
    yield produce("too large, bad checksum", 12, ("~a", 0, batch([Record(0, None, bytes(limit), ())], Crc=0)))
    yield list_offsets("what was produced", 10, since(LATEST))


def timestamps() -> dict[str, bytes]:
    times = {"none": -1, "negative": -5, "zero": 0, "old": PAST_MS - 9 * DAY_MS, "future": PAST_MS + 9 * DAY_MS}
    cases = {f"timestamp {name}": timed(time) for name, time in times.items()}
    for name in ("none", "old", "future"):
        cases[f"timestamp {name} among others"] = timed(PAST_MS, times[name], PAST_MS, times[name], codec="lz4")
    return cases | {"timestamp none and old": timed(-1, times["old"])}


def sequence_numbers(version: int) -> Steps:
    yield from ready_topic("~a", 2)
    yield from map(new_producer, "pq")
    cases = [("first", 0, 0, 2), ("duplicate", 0, 0, 2), ("overlap", 0, 1, 2), ("part of a batch", 0, 0, 1)]
    cases += [("gap", 0, 3, 1), *((f"next {n}", 0, n, 1) for n in range(2, 7)), ("fifth last", 0, 2, 1)]
    cases += [("sixth last", 0, 0, 2), ("negative sequence", 0, -1, 1), ("new epoch, gap", 1, 7, 1)]
    cases += [("new epoch", 2, 0, 1), ("old epoch", 0, 7, 1), ("duplicate of an old epoch", 0, 6, 1)]
    cases += [("negative epoch", -1, 0, 1), ("last epoch", 2**15 - 1, 0, 1)]
    for case, *numbers in cases:
        yield produce(case, version, ("~a", 0, idempotent("p", *numbers)))
    yield produce("other partition", version, ("~a", 1, idempotent("p", 0, 0)))
    for case, sequence in (("unknown producer", MAX_INT - 1), ("duplicate across the wrap", MAX_INT - 1), ("wrap", 1)):
        yield produce(case, version, ("~a", 0, idempotent("q", 0, sequence, 3)))
    yield fetch("what was produced", 12, at(0), at(0, 1))
    yield delete_records("all", 2, ("~a", 1, -1))
    for case, sequence in (("deleted duplicate", 0), ("gap after deletion", 5), ("next after deletion", 1)):
        yield produce(case, version, ("~a", 1, idempotent("p", 0, sequence)))


def first_sequence_in_an_empty_log() -> Steps:
    yield from (*ready_topic("~a"), new_producer("p"))
    yield produce("unknown producer, empty log", 12, ("~a", 0, idempotent("p", 0, 5)))


def producer_ids() -> Steps:
    yield new_producer("p")
    own = saved("p", "ProducerId", default=0)
    for version, timeout_ms in itertools.product((0, 5), (-1, 0, MAX_INT)):
        body = {"TransactionalId": None, "TransactionTimeoutMs": timeout_ms}
        yield Step(f"timeout {timeout_ms}", "InitProducerId", version, body)
    cases = {
        "own id": (own, 0),
        "no epoch": (own, -1),
        "no id": (-1, 0),
        "other id": (1 << 50, 3),
        "negative": (-2, -2),
    }
    for version, (case, (producer, producer_epoch)) in itertools.product((3, 5), cases.items()):
        current = {"TransactionalId": None, "ProducerId": producer, "ProducerEpoch": producer_epoch}
        yield Step(case, "InitProducerId", version, current)


def filled() -> Steps:
    """Partitions 0 and 1 of `~a` hold three batches of two records, and partition 2 is empty."""
    yield from ready_topic("~a", 3)
    yield from (produce("set-up", 12, ("~a", 0, TWO), ("~a", 1, TWO)) for _ in range(3))


def fetching(version: int) -> Steps:
    yield from filled()
    yield from (fetch(f"offset {n}", version, at(n), at(n, 2)) for n in (0, 1, 5, 6, 7, -1, MAX_LONG))
    yield from (fetch("unknown partition", version, at(0), at(0, index, topic)) for topic, index in UNKNOWN)
    yield fetch("no topics", version)
    yield fetch("repeated partition", version, at(0), at(0, 1), at(4))
    for limit in (-1, 0, 1, len(TWO), 2 * len(TWO) - 1, 2 * len(TWO)):
        # sq's order of partitions depends on the connection's last fetch.
        places = (at(0, partition, PartitionMaxBytes=limit) for partition in (2, 1, 0))
        yield replace(fetch(f"partition limit {limit}", version, *places), connection=f"partition {limit}")
        yield replace(fetch(f"limit {limit}", version, at(4, 1), at(0), MaxBytes=limit), connection=f"total {limit}")
    yield from (fetch(f"full response {n}", version, at(0), at(0, 1), MaxBytes=len(TWO)) for n in (1, 2))
    for name, value in (("MinBytes", -1), ("MinBytes", MAX_INT), ("MaxWaitMs", -1), ("RackId", "rack")):
        yield fetch(f"{name} {value}", version, at(4), **{"MaxWaitMs": 1, name: value})
    yield from (fetch(f"isolation level {n}", version, at(4), at(9, 1), at(0, 2), IsolationLevel=n) for n in (1, 2))
    for case, leader_epoch in EPOCHS.items():
        yield fetch(f"{case} leader epoch", version, at(4, CurrentLeaderEpoch=leader_epoch))
        yield from (
            fetch(f"{case} last epoch, offset {n}", version, at(n, LastFetchedEpoch=leader_epoch)) for n in (4, 7)
        )
    yield fetch("error ends the wait", version, at(6), at(9, 1), MaxWaitMs=MAX_INT, MinBytes=1)
    yield replace(fetch("append ends the wait", version, at(6), MaxWaitMs=50_000, MinBytes=1), defer=True)
    yield replace(produce("set-up", 12, ("~a", 0, ONE)), connection="producer")
    yield Receive("main")
    yield fetch("follower", version, at(4), ReplicaId=7, ReplicaState={"ReplicaId": 7})
    yield Step("set-up", "DeleteTopics", 1, {"TopicNames": ["~a"], "TimeoutMs": 30_000})
    yield fetch("deleted topic", version, at(0))


def sessions(version: int) -> Steps:
    def start(*places: Place) -> Step:
        return replace(fetch("new session", version, *places, SessionEpoch=0), save="session")

    def go_on(case: str, session_epoch: int, *places: Place, **fields: object) -> Step:
        session = saved("session", "SessionId", default=0)
        return fetch(case, version, *places, SessionId=session, SessionEpoch=session_epoch, **fields)

    yield from filled()
    yield from (start(at(6), at(4, 1)), go_on("unread records", 1), go_on("new offset", 2, at(6, 1)))
    yield from (produce("set-up", 12, ("~a", 0, ONE)), go_on("append", 3), go_on("added", 4, at(7), at(0, 2)))
    yield from (delete_records("set-up", 2, ("~a", 1, 3)), go_on("new log start", 5))
    yield from (go_on("errors", 6, at(9, 2), at(0, 99)), go_on("errors again", 7))
    forgotten = [{"Topic": "~a", "TopicId": topic_id("~a"), "Partitions": [2, 99, 5]}]
    yield from (go_on("forgotten", 8, ForgottenTopicsData=forgotten), go_on("closed", -1, at(7)), go_on("gone", 9))
    yield from (start(at(7)), go_on("unknown topic", 1, at(0, 0, "~missing")))
    yield from (start(at(7)), go_on("epoch ahead", 2), go_on("after a wrong epoch", 1))
    yield from (start(at(7)), go_on("negative epoch", -2), start(at(7)), go_on("replaced", 0, at(7)), go_on("gone", 1))
    yield from (start(at(7)), replace(go_on("other connection", 1), connection="other"))
    yield from (start(at(7)), replace(go_on("other kind of topic key", 1), version=12 if version > 12 else 13))
    yield from (start(at(7, 0)), go_on("all forgotten", 1, ForgottenTopicsData=[forgotten[0] | {"Partitions": [0]}]))
    yield from (start(), fetch("unknown session", version, at(0), SessionId=12345, SessionEpoch=1))


def offsets(version: int) -> Steps:
    yield from ready_topic("~a", 2)
    for codec, deltas in (("none", (20, 10, 30)), ("zstd", (25, 50, 50, 40)), ("none", (50, 5))):
        yield produce("set-up", 12, ("~a", 0, timed(*(PAST_MS + delta for delta in deltas), codec=codec)))
    times = {str(n): n for n in (*range(-7, 1), MAX_LONG)} | {f"+{n}": PAST_MS + n for n in (10, 21, 31, 50, 51)}
    for case, time in times.items():
        yield list_offsets(f"timestamp {case}", version, since(time), since(time, 1), IsolationLevel=time % 2)
    yield list_offsets("unknown partitions", version, *(since(LATEST, index, topic) for topic, index in UNKNOWN))
    yield list_offsets("unknown partition, timestamp -5", version, since(-5, 99))
    yield list_offsets("repeated partition", version, since(LATEST), since(LATEST, 1), since(EARLIEST))
    yield list_offsets("no topics", version)
    for name, value in (("ReplicaId", -2), ("ReplicaId", 7), ("IsolationLevel", 2), ("TimeoutMs", -1)):
        yield list_offsets(f"{name} {value}", version, since(LATEST), **{name: value})
    for case, leader_epoch in EPOCHS.items():
        yield list_offsets(f"{case} leader epoch", version, since(LATEST, CurrentLeaderEpoch=leader_epoch))
    for start in (1, 5, 8, 9):
        yield delete_records("set-up", 2, ("~a", 0, start))
        yield from (list_offsets(f"timestamp {n}, log start {start}", version, since(n)) for n in (-4, -3, -2, 0))


def deleting(version: int) -> Steps:
    yield from filled()
    for offset in (0, 3, 1, 7, -2, MAX_LONG, 6, -1):
        yield delete_records(f"offset {offset}", version, ("~a", 0, offset), ("~a", 2, offset))
        yield from (fetch("after a deletion", 12, at(start)) for start in (2, 3))
    yield produce("after a deletion", 12, ("~a", 0, ONE))
    yield delete_records("unknown partitions", version, *((*place, 0) for place in UNKNOWN))
    yield delete_records("repeated partition", version, ("~a", 1, 2), ("~a", 1, 1))
    yield delete_records("no topics", version)
    yield from (delete_records(f"timeout {n}", version, ("~a", 1, 3 - n), TimeoutMs=n) for n in (0, -1))


def epochs(version: int) -> Steps:
    yield from filled()
    for (case, value), partition in itertools.product((EPOCHS | {"no": -1}).items(), (0, 2)):
        yield end_of_epoch(f"{case} epoch", version, ("~a", partition, {"LeaderEpoch": value}))
        fields = {"LeaderEpoch": epoch(), "CurrentLeaderEpoch": value}
        yield end_of_epoch(f"{case} leader epoch", version, ("~a", partition, fields))
    yield end_of_epoch("unknown partitions", version, *((*place, {}) for place in UNKNOWN))
    yield end_of_epoch("repeated partition", version, *[("~a", 0, {"LeaderEpoch": epoch()})] * 2)
    yield end_of_epoch("no topics", version)


def mixed(rng: random.Random) -> Steps:
    for name in ("~a", "~b"):
        choices = (COMPACT, {"cleanup.policy": "compact,delete"}, {"max.message.bytes": "160"})
        yield from ready_topic(name, 2, KEEP | rng.choice(({}, {}, *choices)))
    yield from map(new_producer, "pq")
    sent: dict[object, tuple[int, int]] = {}
    for _ in range(rng.randint(20, 60)):
        topic, partition = rng.choice(("~a", "~a", "~a", "~b")), rng.choice((0, 0, 0, 0, 1, 2))
        offset, time, count = rng.randint(-1, 9), PAST_MS + rng.randrange(50), rng.randint(1, 4)
        match rng.choice(("plain", "plain", "idempotent", "idempotent", "fetch", "fetch", "list", "delete", "epoch")):
            case "plain":
                keys = rng.choices((b"a", b"b", b"", None), k=count)
                records = [Record(PAST_MS + rng.randrange(50), key, rng.randbytes(count * 5), ()) for key in keys]
                data = batch(records, rng.choice(list(CODECS)))
                yield produce("random", rng.randint(3, 12), (topic, partition, data), Acks=rng.choice((-1, 0, 1)))
            case "idempotent":
                key = (rng.choice("pq"), topic, partition)
                last_epoch, due = sent.get(key, (0, 0))
                options = [(last_epoch, due)] * 4 + [(last_epoch + 1, 0), (rng.randrange(2), rng.randrange(due + 2))]
                producer_epoch, sequence = rng.choice(options) if due else (0, 0)
                if (producer_epoch, sequence) in options[:-1]:
                    sent[key] = (producer_epoch, sequence + 2)
                stamped = idempotent(key[0], producer_epoch, sequence, 2)
                yield produce("random, idempotent", rng.randint(3, 12), (topic, partition, stamped))
            case "fetch":
                limits = {"MaxBytes": rng.choice((0, 150, 300, MAX_INT)), "IsolationLevel": rng.randrange(2)}
                place = at(offset, partition, topic, PartitionMaxBytes=rng.choice((1, 200, MAX_INT)))
                yield fetch("random", rng.randint(4, 17), place, **limits)
            case "list":
                place = since(rng.choice((time, time, -1, -2, -4, -5)), partition, topic)
                yield list_offsets("random", rng.randint(1, 10), place, IsolationLevel=rng.randrange(2))
            case "delete":
                yield delete_records("random", rng.randint(0, 2), (topic, partition, offset))
            case _:
                fields = {"LeaderEpoch": epoch(rng.randrange(2), topic)}
                yield end_of_epoch("random", rng.randint(2, 4), (topic, partition, fields))


def directed() -> Iterator[tuple[str, Steps]]:
    by_version = {producing: (3, 12), sequence_numbers: (3, 12), fetching: (4, 12, 18), sessions: (7, 18)}
    by_version |= {offsets: (1, 7, 10, 11), deleting: (0, 2), epochs: (2, 4)}
    for steps, versions in by_version.items():
        yield from ((f"{steps.__name__} v{version}", steps(version)) for version in versions)
    yield from ((steps.__name__, steps()) for steps in (producer_ids, first_sequence_in_an_empty_log))
    yield "unusual batches", each_in_a_partition(unusual_batches(), 12, {})
    bounds = {f"message.timestamp.{side}.max.ms": str(5 * DAY_MS) for side in ("before", "after")}
    for name, settings in (("default bounds", {}), ("bounds", bounds), ("append time", bounds | APPEND_TIME)):
        cases = {f"{name}, {case}": data for case, data in timestamps().items()}
        yield f"timestamps with {name}", each_in_a_partition(cases, 12, settings)
    codecs = [{"compression.type": codec} for codec in ("uncompressed", "gzip", "snappy", "lz4", "zstd")]
    policies = [{"cleanup.policy": policy} for policy in ("compact", "compact,delete", "")]
    for settings in (*codecs, *policies, APPEND_TIME, APPEND_TIME | COMPACT | codecs[3], {"min.insync.replicas": "2"}):
        yield f"settings {settings}", under_settings(settings)
    small = {"max.message.bytes": "1000"}
    for settings in ({}, small, small | codecs[0], small | codecs[1]):
        yield f"sizes with {settings}", sizes(settings)
    yield "sizes with small segments", sizes({"max.message.bytes": str(2**20 + 99), "segment.bytes": str(2**20)})


def sequences(rng: random.Random, rounds: int) -> Iterator[Sequence]:
    yield from (Sequence(name, list(steps)) for name, steps in directed())
    yield from (Sequence(f"random {number}", list(mixed(rng))) for number in range(rounds))
