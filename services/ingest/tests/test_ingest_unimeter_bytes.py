"""Reading and writing Unimeter's bytes, with bytes made from the protocol's description, and with damaged
ones.
"""

from __future__ import annotations

import contextlib
import struct
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallymark import AggType, AlertThreshold, DimensionFilter, MetricSchema, PeriodType
from tallymark_ingest.unimeter import events as reading
from tallymark_ingest.unimeter import schemas, usage
from tallymark_ingest.unimeter.events import batches_of
from tallymark_ingest.unimeter.layout import field_of, text_of
from tallymark_ingest.unimeter.requests import PAYLOAD_BYTES_MAX, Request, Requests
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError

from .unimeter_client import dimension, event, events, metric, pair
from .unimeter_client import usage as question


def request(kind, payload=b"", request_id=1, *, length=None):
    size = len(payload) if length is None else length
    return struct.pack("<IBBHII", 0xC0FFEE01, 1, kind, 0xFFFF, size, request_id) + payload


# --- texts and requests
# --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "text"),
    [
        (b"", ""),
        (b"abc\0\0", "abc"),
        (b"abc", "abc"),
        (b"a\0rest", "a"),
        ("aü".encode()[:-1], "a"),
        ("a😀".encode()[:-1] + b"\0", "a"),
        (b"a\xffb", "a\ufffdb"),
    ],
)
def test_texts_end_at_a_zero_or_within_a_character(field, text):
    """Clients cut texts to a number of bytes."""
    assert text_of(field) == text


def test_written_texts_are_cut_between_characters():
    """A zero byte always follows."""
    assert field_of("abc", 4) == b"abc\0"
    assert field_of("abcd", 4) == b"abc\0"
    assert field_of("abü", 4) == b"ab\0\0"
    assert field_of("\ud800", 4) == b"?\0\0\0"


@settings(max_examples=100, deadline=None)
@given(st.lists(st.binary(max_size=40), max_size=6), st.data())
def test_requests_are_found_however_their_bytes_come(payloads, data):
    """Nothing is left over."""
    stream = b"".join(request(number, payload, number + 7) for number, payload in enumerate(payloads))
    found, requests = [], Requests()
    while stream:
        size = data.draw(st.integers(1, len(stream)))
        requests.receive(stream[:size])
        stream = stream[size:]
        while (item := requests.next()) is not None:
            found.append(item)
    assert found == [Request(number, number + 7, payload) for number, payload in enumerate(payloads)]
    assert requests.buffered_bytes == 0


@pytest.mark.parametrize("piece", [1_000_003, 50_000_000])
def test_a_request_that_is_too_large_is_read_over(piece):
    """Its memory isn't needed, and the next request is found."""
    size = PAYLOAD_BYTES_MAX + 1
    stream = request(1, bytes(size), 5) + request(2, b"next", 6)
    requests, found = Requests(), []
    for start in range(0, len(stream), piece):
        requests.receive(stream[start : start + piece])
        while (item := requests.next()) is not None:
            found.append(item)
        assert requests.buffered_bytes <= piece
    assert [(item.kind, item.request_id, item.payload, bool(item.problem)) for item in found] == [
        (1, 5, b"", True),
        (2, 6, b"next", False),
    ]


def test_what_is_no_request_ends_the_connection():
    """Nothing behind it can be read."""
    requests = Requests()
    requests.receive(request(1, b"x") + bytes(16))
    assert requests.next() == Request(1, 1, b"x")
    with pytest.raises(RemoteProtocolError, match="begins with 00000000"):
        requests.next()


# --- events
# --------------------------------------------------------------------------------------------------

_CODES = st.sampled_from(["a", "b", "c"])
_SETS = st.lists(st.tuples(st.sampled_from("xyz"), st.sampled_from("pq")), max_size=14)
_EVENTS = st.lists(
    st.tuples(
        _CODES, st.integers(0, 2), st.sampled_from([0, 0, 10**18, 2 * 10**18]), st.integers(0, 2), _SETS
    ),
    max_size=30,
)


def flat(batches):
    """Return the events of batches one by one: metric, account, time, value, properties, and id."""
    for batch in batches:
        for place in range(len(batch.account_ids)):
            number = 0 if batch.properties is None else int(batch.properties.numbers[place])
            yield (
                (
                    batch.metric_code,
                    int(batch.account_ids[place]),
                    0 if batch.timestamps_ns is None else int(batch.timestamps_ns[place]),
                    int(batch.values[place]),
                    tuple(sorted(batch.properties.sets[number - 1].items())) if number else (),
                ),
                None if batch.ids is None else batch.ids[place].tobytes(),
            )


def payload_of(rows):
    return events(
        [event(code, who, value, time=at, properties=len(own)) for code, who, at, value, own in rows],
        [pair(key, value) for *_, own in rows for key, value in own],
    )


@pytest.mark.ci
@settings(max_examples=200, deadline=None)
@given(_EVENTS, st.randoms(use_true_random=False))
def test_columns_have_each_event_once(rows, rng):
    """Events with a time have ids: different ones within a request, the same ones in a repeat, whatever
    stands beside them.
    """
    found = list(flat(batches_of(payload_of(rows))))
    wanted = [(code, who, at, value, tuple(sorted(dict(own).items()))) for code, who, at, value, own in rows]
    assert Counter(said for said, _ in found) == Counter(wanted)
    assert all((identifier is None) == (said[2] == 0) for said, identifier in found)
    ids = [(said[:2], identifier) for said, identifier in found if identifier is not None]
    assert len(set(ids)) == len(ids)
    others = [("d", 9, 10**18, 1, [("new", "set")])] * 2
    mixed = [*rows, *others]
    rng.shuffle(mixed)
    again = [item for item in flat(batches_of(payload_of(mixed))) if item[0][0] != "d"]
    assert Counter(again) == Counter(found)


def test_equal_sums_of_different_rows_do_no_harm(monkeypatch):
    """Rows are compared, not only their sums."""
    rows = [("abc"[n % 3], n % 5, 10**18 * (n % 2), n % 4, [("x", "pq"[n % 2])] * (n % 3)) for n in range(60)]
    wanted = Counter(flat(batches_of(payload_of(rows))))
    monkeypatch.setattr(reading, "_FACTORS", reading._FACTORS * 0)
    assert Counter(flat(batches_of(payload_of(rows)))) == wanted


def test_the_rest_of_a_field_means_nothing():
    """A client may leave bytes of an earlier text behind the zero."""
    batches = batches_of(events([event("api\0old", 1), event("api", 2)]))
    assert [(batch.metric_code, batch.account_ids.tolist()) for batch in batches] == [("api", [1, 2])]


def test_adding_is_what_events_do():
    """Only removals need an operation, so that ADD is allowed for every metric."""
    added, removed = batches_of(events([event("a", 1, operation=1), event("b", 1, operation=2)]))
    assert added.operations is None
    assert removed.operations.tolist() == [2]


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (b"", "too short"),
        (events([event("a", 1)])[:-1], "can't hold 1 events"),
        (events([event("a", 1)]) + b"\0", "can't hold 1 events"),
        (struct.pack("<II", 2**32 - 1, 2**32 - 1), "can't hold"),
        (events([event("a", 1, properties=1)]), "1 properties, but the request contains 0"),
        (events([event("a", 1)], [pair("k", "v")]), "0 properties, but the request contains 1"),
        (events([event(f"m{number}", 1) for number in range(1_025)]), "names 1025 metrics"),
    ],
)
def test_ingest_requests_that_contradict_themselves_are_refused(payload, message):
    """Nothing of them is stored."""
    with pytest.raises(InvalidRequestError, match=message):
        batches_of(payload)


# --- metrics
# -------------------------------------------------------------------------------------------------


def test_a_metric_is_read_whole():
    """The count of values may be above what is there, and older clients end early."""
    payload = metric("api", 1, [dimension("region", "eu", "us")], [("low", 5, 1)], period=1, day=15)
    put = schemas.put_of(payload)
    assert put.has_period
    assert put.schema == MetricSchema(
        code="api",
        agg_type=AggType.SUM,
        filters=[DimensionFilter(key="region", values=["eu", "us"])],
        thresholds=[AlertThreshold(code="low", value=5, recurring=True)],
        period_type=PeriodType.CALENDAR,
        billing_cycle_day=15,
    )
    assert schemas.list_of([put.schema], counted=True)[8:] == payload[:68] + bytes(64) + payload[132:]
    old = schemas.put_of(payload[: 132 + 292])
    assert not old.has_period
    assert old.schema.thresholds == []
    assert schemas.merged(put.schema, old) == put.schema
    many = struct.pack("<32sB3x256s", b"k", 200, b"".join(bytes([65 + n]) + bytes(31) for n in range(8)))
    assert schemas.put_of(metric("api", 1, [many])).schema.filters[0].values == list("ABCDEFGH")
    assert schemas.put_of(metric("api", 0, day=0)).schema.billing_cycle_day == 1
    assert schemas.put_of(metric("api", 0, period=2, day=7)).schema.period_type is PeriodType.DAY


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (metric("api", 1, period=3), "week"),
        (metric("api", 1, period=4), "period type 4"),
        (metric("api", 5), "aggregation 5"),
        (b"api", "too short"),
        (metric("api", 1)[:-1], "shorter than its declared length"),
        (metric("api", 1, [dimension("k")])[:200], "shorter than its declared length"),
    ],
)
def test_metrics_that_cannot_be_are_refused(payload, message):
    """The message is for the log."""
    with pytest.raises(InvalidRequestError, match=message):
        schemas.put_of(payload)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (metric("m", 0), "can't become a COUNT"),
        (metric("m", 1, period=2), "billing period"),
        (metric("m", 1, [dimension("new", "x")]), "another dimension: 'new'"),
        (metric("m", 1, thresholds=[("t", 6, 0)]), "threshold 't'.*can't change"),
    ],
)
def test_a_put_cannot_change_how_a_metric_counts(change, message):
    """Unimeter's server would overwrite the metric."""
    old = schemas.put_of(metric("m", 1, [dimension("k", "v")], [("t", 5, 0)])).schema
    with pytest.raises(InvalidRequestError, match=message):
        schemas.merged(old, schemas.put_of(change))


# --- anything
# ------------------------------------------------------------------------------------------------

_READERS = [
    batches_of,
    schemas.put_of,
    usage.question_of,
    lambda payload: usage.question_of(payload, is_breakdown=True),
    usage.current_question_of,
    usage.events_question_of,
    usage.alerts_question_of,
]
_SAMPLES = [
    events([event("a", 1, time=5, properties=1), event("b", 2, properties=2)], [pair("k", "v")] * 3),
    metric("api", 4, [dimension("k", "v")], [("t", 5, 0)]),
    question("api", 1, 0, 9, [dimension("k", "v")]),
    question("api", 1, 0, 9, [b"k" * 32]),
]


@settings(max_examples=400, deadline=None)
@given(st.sampled_from(_SAMPLES), st.data())
def test_damaged_payloads_are_read_or_refused(sample, data):
    """No bytes lead to another error."""
    damaged = bytearray(sample)
    for _ in range(data.draw(st.integers(0, 6))):
        place = data.draw(st.integers(0, len(damaged) - 1))
        damaged[place] = data.draw(st.integers(0, 255))
    payload = bytes(damaged[: data.draw(st.integers(0, len(damaged)))]) + data.draw(st.binary(max_size=300))
    for read in _READERS:
        with contextlib.suppress(InvalidRequestError):
            read(payload)
