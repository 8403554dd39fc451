"""The frames of a stream, wherever the network cuts it."""

import random

import pytest
from botocore.eventstream import EventStreamBuffer

from tallymark.models import frames
from tallymark.models.counts import Tally

from .clouds import FRAMINGS, aws_message, claude, gpt

EVENTS = claude()[1]


def values_in(data, step=1):
    reader, pieces = frames.Frames(), [data[start : start + step] for start in range(0, len(data), step)]
    found = [frame for piece in [*pieces, b""] for frame in reader.read(piece)]
    assert b"".join(frame.data for frame in found) == data
    return [value for frame in found for value in frame.values]


@pytest.mark.parametrize("framing", FRAMINGS)
def test_each_event_is_read_once_and_passes_without_delay(framing):
    pieces, tally = FRAMINGS[framing](EVENTS), Tally()
    for step in (1, 2, 3, 7, 100, 10**6):
        assert values_in(b"".join(pieces), step) == EVENTS
    assert [tally.read_stream(one) for one in pieces] == pieces


@pytest.mark.parametrize(
    "data",
    [
        b'\xef\xbb\xbfdata: {"a":1}\n\ndata:{"b":2}',
        b'\n: {a comment\n\ndata: {"a":\rdata: 1}\n\rdata: {"b":2}\n\r\n',
        b'data: {"a":1}\ndata: {"b":2}\n',
        b'data: {"a":1}\r\n\r\n{\n"b":2\n}\n',
        b'\x1e{"a":1}\n\x1e{"b":2}\n',
        b'\xef\xbb\xbf {"a":1}{"b":2}',
    ],
)
def test_unusual_streams(data):
    assert values_in(data) == values_in(data, 100) == [{"a": 1}, {"b": 2}]


def test_headers_of_each_type_and_other_events_of_aws():
    values = [b"", b"", b"1", b"12", b"1234", bytes(8), b"\0\1x", b"\0\2xy", bytes(8), bytes(16)]
    headers = b"".join(bytes([1, 97 + kind, kind]) + value for kind, value in enumerate(values))
    data = aws_message({"usage": {}}, headers, event="metadata", message="event")
    data += aws_message({"message": "slow down"}, exception="throttlingException", message="exception")
    (official := EventStreamBuffer()).add_data(data)
    assert [len(one.headers) for one in official] == [12, 2]
    first, second = values_in(data)
    assert (first, second["type"]) == ({"metadata": {"usage": {}}}, "error")


@pytest.mark.parametrize("framing", FRAMINGS)
def test_the_count_after_an_oversized_frame_is_read(framing, monkeypatch):
    monkeypatch.setattr(frames, "FRAME_BYTES_MAX", 500)
    assert values_in(b"".join(FRAMINGS[framing]([{"text": "x" * 2_000}, *EVENTS])), 50) == EVENTS


@pytest.mark.parametrize("framing", FRAMINGS)
def test_a_stream_that_nobody_asked_for_is_counted(framing):
    (tally := Tally()).read_body(b"".join(FRAMINGS[framing](gpt()[1])))
    assert sorted(tally.outline().counts.values()) == [200, 1_000]


@pytest.mark.parametrize("seed", range(20))
def test_damaged_streams_pass_unchanged(seed):
    rng = random.Random(seed)
    for frame in [*FRAMINGS.values()] * 20:
        data = bytearray(b"".join(frame(EVENTS)))
        for _ in range(rng.randrange(1, 9)):
            start = rng.randrange(rng.choice([20, len(data)]))
            data[start : start + rng.randrange(3)] = rng.choices(b'\0\1\7\xff{}[]"\\\r\n', k=rng.randrange(3))
        values_in(bytes(data), rng.randrange(1, 300))
