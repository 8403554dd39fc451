"""Every list, map and text of a request has a bound, which applies to nothing but requests."""

from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, NotAllowedError, RemoteProtocolError
from tallymark_protocol.messages import (
    CALLS,
    AtMost,
    Callers,
    CapSet,
    Filter,
    FrameType,
    Hello,
    IngestCheck,
    Message,
    MetricCreate,
    QuerySpend,
    ShortList,
    Text,
    Welcome,
)
from tallymark_protocol.model import Cap, DimensionFilter, MetricSchema
from tallymark_protocol.periods.names import PeriodKind, PeriodSpec
from tallymark_protocol.wire.bounds import UNCHECKED_BYTES, check_bounds, check_values, checker_of, hints_of
from tallymark_protocol.wire.codec import decode, decode_call, decode_error, encode
from tallymark_protocol.wire.connection import Connection, Role

MONTH = PeriodSpec(PeriodKind.CURRENT_BILLING_PERIOD)
LONG = "x" * (limits.TEXT_CHARACTERS_MAX + 1)
REQUESTS = [Hello, *(kind for kind in CALLS if kind.rule is not Callers.NODES)]


def test_every_request_declares_all_its_bounds():
    assert len(REQUESTS) > 100
    for kind in REQUESTS:
        assert callable(checker_of(kind))


class Nested(Message, frozen=True):
    note: str


@pytest.mark.parametrize(
    "hint",
    [
        str,
        bytes | None,
        list[int],
        dict[Text, int],
        ShortList[str],
        tuple[int, str],
        tuple[int, ...],
        ShortList[Nested],
        Any,
        Annotated[set[int], AtMost(1)],
    ],
)
def test_a_field_without_a_bound_is_found(hint):
    with pytest.raises(TypeError, match=r"(New\.field|Nested\.note) declares no bound"):
        checker_of(msgspec.defstruct("New", [("field", hint)], bases=(Message,)))


def test_no_bound_of_a_call_is_so_low_that_an_unchecked_body_could_exceed_it():
    def bounds(hint):
        yield from (one.length for one in getattr(hint, "__metadata__", ()) if isinstance(one, AtMost))
        inner = getattr(hint, "__args__", ())
        if hasattr(hint, "__struct_fields__"):
            inner = hints_of(hint).values()
        for one in inner:
            yield from bounds(one)

    assert min(most for kind in REQUESTS if kind is not Hello for most in bounds(kind)) == UNCHECKED_BYTES


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (QuerySpend(LONG, MONTH), "^`feature` has 8193 characters: at most 8192 are allowed$"),
        (QuerySpend("ai", MONTH, unit=LONG), "^`unit` has 8193 characters"),
        (QuerySpend("ai", MONTH, group_by=["k"] * 1_025), "^`group_by` has 1025 entries: at most 1024"),
        (QuerySpend("ai", MONTH, filters=[Filter("k", [LONG])]), "^an entry of `filters.values` has 8193"),
        (QuerySpend("ai", MONTH, filters=[Filter(LONG, [])]), "^`filters.key` has 8193"),
        (IngestCheck([(7, "calls"), (LONG, "calls")]), "^an entry of `subjects` has 8193"),
        (CapSet(7, "ai", "c", Cap("c", 1, "day", where={"k": LONG})), "^an entry of `cap.where` has 8193"),
        (CapSet(7, "ai", "c", Cap("c", 1, "day", amounts={LONG: 1})), "^an entry of `cap.amounts` has 8193"),
    ],
)
def test_the_error_names_the_field_and_its_bound(call, text):
    with pytest.raises(InvalidRequestError, match=text):
        check_bounds(call)


def test_a_call_at_its_bounds_passes_and_its_entries_are_counted():
    call = QuerySpend(LONG[1:], MONTH, group_by=["k"] * 1_024, filters=[Filter("k", ["v"] * 100_000)])
    assert check_bounds(call) == 1_024 + 1 + 100_000


def test_a_record_beyond_the_bounds_of_a_request_still_decodes():
    schema = MetricSchema(code="calls", description=LONG, filters=[DimensionFilter(key=LONG)] * 1_025)
    assert decode(MetricSchema, encode(schema)) == schema
    assert decode(Filter, encode(Filter(LONG, [LONG]))).values == [LONG]
    with pytest.raises(InvalidRequestError, match=r"`schema\.filters` has 1025 entries"):
        check_bounds(decode_call(encode(MetricCreate(schema))))


def test_the_largest_cap_fits_the_call_of_a_token():
    amounts = {
        f"{number:0{limits.PRICED_VALUE_BYTES_MAX}}": 2**62 for number in range(limits.CAP_AMOUNTS_MAX)
    }
    call = CapSet(7, "ai", "c", Cap("c", 1, "day", per="member", amounts=amounts))
    assert len(encode(call)) + 8_192 < limits.TOKEN_CALL_BYTES_MAX


# ---------------------------------------------------------------- values

VALUES = st.recursive(
    st.none()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=300)
    | st.binary(max_size=300)
    | st.builds(msgspec.msgpack.Ext, st.just(1), st.binary(max_size=20)),
    lambda inner: st.lists(inner, max_size=20) | st.dictionaries(st.text(), inner, max_size=20),
)


def values_in(value):
    if isinstance(value, dict):
        return 1 + len(value) + sum(map(values_in, value.values()))
    return 1 + (sum(map(values_in, value)) if isinstance(value, list) else 0)


@given(VALUES)
def test_values_are_counted_without_decoding(value):
    padded = [b"\xdc" * 70_000, value, dict.fromkeys(range(20)), [0] * 20]
    check_values(encode(padded), values_in(padded))
    with pytest.raises(InvalidRequestError, match="the call has over"):
        check_values(encode(padded), values_in(padded) - 1)


def test_the_largest_check_of_events_has_few_enough_values():
    body = encode(IngestCheck([("acme", "calls")] * limits.REQUEST_EVENTS_MAX))
    check_values(body)
    assert check_bounds(decode_call(body)) == limits.REQUEST_EVENTS_MAX


# ---------------------------------------------------------------- frames


def greeted():
    client, server = Connection(Role.CLIENT), Connection(Role.SERVER)
    server.receive_data(client.initiate(Hello(1, 1)))
    server.screen(only_calls)
    client.receive_data(server.accept(Welcome(1, "node", "ingest", 0)))
    return client, server


def only_calls(kind, _length):
    if kind != FrameType.CALL:
        raise NotAllowedError("only calls")


@pytest.mark.parametrize("piece", [7, 1_000, 10**6])
def test_a_refused_frame_is_answered_once_and_never_buffered(piece):
    client, server = greeted()
    large = bytes(limits.SMALL_FRAME_BYTES + 1)
    refused = client.send(FrameType.INGEST, large, request_id=1)
    unknown = refused[:4] + bytes([200]) + refused[5:8] + bytes([2]) + refused[9:]
    data, found = refused + unknown + client.send(FrameType.INGEST, b"small", request_id=3), []
    for at in range(0, len(data), piece):
        found += server.receive_data(data[at : at + piece])
        assert len(server.buffer) < 32
    found += server.receive_data(client.send(FrameType.CALL, large, request_id=4))
    assert [(one.request_id, one.body) for one in found] == [(3, b"small"), (4, large)]
    answers = client.receive_data(server.data_to_send())
    assert [(one.request_id, decode_error(one.body).message) for one in answers] == [
        (1, "only calls"),
        (2, "frames of type 200 are not known to version 1"),
    ]


def test_a_refused_frame_that_has_no_answer_breaks_the_connection():
    client, server = greeted()
    with pytest.raises(RemoteProtocolError, match="only calls"):
        server.receive_data(client.send_header(FrameType.REPLICATE, limits.SMALL_FRAME_BYTES + 1))


def test_a_hello_beyond_its_bounds_is_not_kept():
    server = Connection(Role.SERVER)
    with pytest.raises(RemoteProtocolError, match="`features` has 20000 entries"):
        server.receive_data(Connection(Role.CLIENT).initiate(Hello(1, 1, features=["ab"] * 20_000)))
    assert server.hello is None
