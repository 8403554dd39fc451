"""The payloads of tracked events, and what a reader makes of torn and damaged segments."""

import datetime as dt
import enum
import threading
import uuid

import numpy as np
import pytest
from msgspec.structs import replace

from tallymark import Event, InvalidRequestError, OperationType, OutboxFullError
from tallymark.tracking import file_names, kept_files
from tallymark.tracking.entries import entry_of, payload_of
from tallymark.tracking.outbox import REFUSED_BYTES_MAX, Outbox
from tallymark.tracking.records import RECORD_BYTES_MAX, parse, record_of

NOW = 1_800_000_000 * 10**9
SEED = 7
PAYLOADS = [b"payload %d" % number for number in range(3)]
RECORDS = [record_of(payload, SEED) for payload in PAYLOADS]


class Code(enum.StrEnum):
    CALLS = "calls"


@pytest.mark.parametrize(
    "event",
    [
        Event("acme", "calls"),
        Event(2**64 - 1, Code.CALLS, -5, properties={"model": Code.CALLS}, id="é"),
        Event(
            np.uint64(7), "users", "ann", NOW - 1, operation_type=OperationType.REMOVE, id=uuid.UUID(int=5)
        ),
        Event(7, "users", 2**64 - 1, id=2**100),
        Event(7, "calls", 0, id=b"\0"),
        Event(7, "calls", id=0),
    ],
)
def test_a_payload_has_the_event_with_an_id_and_a_time(event):
    expected = replace(event, timestamp=event.timestamp or NOW, id="new" if event.id is None else event.id)
    entry = entry_of(payload_of(event, 1, NOW, "new"))
    assert entry.event() == expected
    assert kept_files.entry_in(kept_files.line_of(entry)) == entry


def test_a_kept_event_needs_no_more_space_than_it_had_in_its_segment():
    """Otherwise an outbox that is full couldn't keep all its events."""
    payload = payload_of(Event("acme", "calls"), NOW, NOW, f"{2**95:024x}-100000")
    assert len(kept_files.line_of(entry_of(payload))) <= len(record_of(payload, SEED))


@pytest.mark.parametrize(
    "event",
    [
        {"account": "acme"},
        Event("", "calls"),
        Event(-1, "calls"),
        Event(True, "calls"),
        Event([], "calls"),
        Event("acme", "no code"),
        Event("acme", "calls", 1.5),
        Event("acme", "calls", 2**64),
        Event("acme", "calls", timestamp=dt.datetime(2030, 1, 1)),  # noqa: DTZ001
        Event("acme", "calls", properties={"count": 1}),
        Event("acme", "calls", properties=None),
        Event("acme", "calls", id=""),
        Event("acme", "calls", id="x" * 256),
    ],
)
def test_an_invalid_event_is_refused_at_the_call(event):
    with pytest.raises(InvalidRequestError):
        payload_of(event, NOW, NOW, "new")


def test_a_torn_or_zeroed_tail_is_damage():
    """A loss of power can leave both in place of any number of records."""
    for size in range(len(RECORDS[2])):
        for zeros in (0, 100):
            data = RECORDS[0] + RECORDS[1] + RECORDS[2][:size] + bytes(zeros)
            assert parse(data, SEED, is_end=True, most=9) == (PAYLOADS[:2], len(data), size + zeros)


def test_damage_costs_only_its_record():
    for at in range(len(RECORDS[1])):
        damaged = bytearray(RECORDS[1])
        damaged[at] ^= 0x10
        found = parse(RECORDS[0] + damaged + RECORDS[2], SEED, is_end=True, most=9)
        assert (found.payloads, found.damaged) == ([PAYLOADS[0], PAYLOADS[2]], len(damaged))


def test_a_record_of_another_segment_is_not_read():
    assert parse(record_of(b"forged", SEED + 1), SEED, is_end=True, most=9).payloads == []


def read_all(queue):
    found = []
    while (batch := queue.read()) is not None:
        found += batch
        queue.finish()
    return found


def test_an_orphan_is_read_across_blocks_and_long_damage(tmp_path, caplog):
    payloads = [b"%05d" % number * 200 for number in range(1_000)]
    dead = Outbox(tmp_path, 2**30, "dead", "at-here", threading.Lock())
    for payload in payloads:
        dead.append(payload)
    heir = Outbox(tmp_path, 2**30, "heir", "at-here", threading.Lock())
    (name,) = heir.others(file_names.SEGMENTS)
    with heir.adopted(name) as orphan:
        assert orphan is None
    dead.abandon()
    with (tmp_path / name).open("r+b") as file:
        file.seek(100 * 1_010)
        file.write(b"\xc1\x01x" * 1_010 * 100)
    assert 2 * RECORD_BYTES_MAX < 300 * 1_010
    with heir.adopted(name) as orphan:
        assert read_all(orphan) == payloads[:100] + payloads[400:]
        orphan.remove()
    heir.close()
    assert [path.name for path in tmp_path.iterdir()] == [f"{name}.damaged"]
    assert sum(record.args[0] for record in caplog.records) == 303_000


def test_the_limit_is_that_of_the_folder(tmp_path):
    first, second = (Outbox(tmp_path, 2**16, name, "at-here", threading.Lock()) for name in "ab")
    for _ in range(600):
        first.append(b"x" * 90)
    second.tidy()
    for _ in range(55):
        second.append(b"y" * 90)
    with pytest.raises(OutboxFullError, match="65536 bytes"):
        second.append(b"y" * 90)
    assert len(read_all(first)) == 600
    second.tidy()
    second.append(b"y" * 90)
    assert len(read_all(second)) == 56
    first.close()
    second.close()
    assert not list(tmp_path.iterdir())


def test_the_files_of_refused_events_are_bounded(tmp_path):
    outbox = Outbox(tmp_path, 2**16, "writer", "at-here", threading.Lock())
    for letter in b"abcde":
        outbox.add_refused(bytes([letter]) * (REFUSED_BYTES_MAX // 2))
    outbox.close()
    kept = {path.name: path.read_bytes()[:: REFUSED_BYTES_MAX // 2] for path in tmp_path.iterdir()}
    assert kept == {"refused.old.jsonl": b"cd", "refused.jsonl": b"e"}


def test_released_clients_leave_new_segments_alone_and_their_own_are_read(tmp_path):
    released = (".python-outbox", ".python-outbox2")
    dead = Outbox(tmp_path, 2**30, "dead", "at-here", threading.Lock())
    dead.append(b"entry")
    dead.abandon()
    (path,) = tmp_path.iterdir()
    assert path.suffix not in released
    path.rename(path.with_suffix(released[1]))
    heir = Outbox(tmp_path, 2**30, "heir", "at-here", threading.Lock())
    with heir.adopted(*heir.others(file_names.SEGMENTS)) as orphan:
        assert read_all(orphan) == [b"entry"]
    heir.close()
