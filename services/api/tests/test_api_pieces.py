"""A body in pieces says what the whole body says, or is refused as it is."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallymark_api.requests import json_arrays
from tallymark_documents.problems import ProblemError

pytestmark = pytest.mark.ci

TEXTS = st.text(st.sampled_from('"\\{}[],a é\n'), max_size=8)
VALUES = st.recursive(
    st.none() | st.integers() | TEXTS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=20,
)


def pieces_of(body):
    """Return the pieces of a body."""
    steps = json_arrays.json_pieces(body)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def decoded(pieces):
    """Return what pieces say together; None if one of them is no JSON."""
    try:
        return [entry for piece in pieces for entry in json.loads(piece)]
    except ValueError:
        return None


@settings(max_examples=400)
@given(events=st.lists(VALUES, max_size=30), indent=st.sampled_from([None, 1]), is_ascii=st.booleans())
def test_the_pieces_of_an_array_have_its_entries(events, indent, is_ascii):
    """Also where texts have brackets, commas and quotation marks; and what is no JSON is none in pieces."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_arrays, "PIECE_BYTES", 30)
        patch.setattr(json_arrays, "_WINDOW_BYTES", 40)
        body = json.dumps(events, indent=indent, ensure_ascii=is_ascii).encode()
        assert decoded(pieces_of(body)) == events
        for wrong in (body[:-1], body[:-1] + b",]", body + b"x", body.replace(b",", b",,", 1)):
            assert decoded(pieces_of(wrong)) == decoded([wrong])


@pytest.mark.parametrize(
    "body",
    [
        b"[" + b"[]," * 1_000_000 + b"1]",
        b'[1, {"data": [' + b"[]," * 1_000_000 + b"1]}]",
        b'{"data": [' + b"[]," * 1_000_000 + b"1]}",
    ],
)
def test_a_body_with_too_many_values_is_refused_before_it_is_decoded(body):
    """A few megabytes would become gigabytes."""
    with pytest.raises(ProblemError) as caught:
        pieces_of(body)
    assert caught.value.problem.status == 413


def test_lines_stay_whole():
    """A piece ends with a line, but for the last one."""
    lines = [b"x" * 1_000 + b"\n"] * 500
    pieces = json_arrays.line_pieces(b"".join(lines) + b"end")
    assert b"".join(pieces) == b"".join(lines) + b"end"
    assert len(pieces) > 2
    assert all(piece.endswith(b"\n") for piece in pieces[:-1])
    assert json_arrays.line_pieces(b"") == [b""]


@pytest.mark.parametrize("form", ["array", "lines"])
def test_a_long_request_is_answered_as_a_short_one(api, form):
    """Refused events are named by their positions in the whole request, and a key counts equal events
    each.
    """
    assert api("POST", "/v1/metrics", {"code": f"long_{form}"})[0] == 201
    event = {"account": "acme", "metric": f"long_{form}", "time": "2026-01-02T03:04:05Z"}
    events = [{**event, **({"metric": "none"} if n % 5_000 == 7 else {})} for n in range(12_000)]
    parts = map(json.dumps, events)
    body = "\n".join(parts) if form == "lines" else f"[{','.join(parts)}]"
    kind = "application/x-ndjson" if form == "lines" else "application/json"
    for _ in range(2):
        headers = {"Content-Type": kind, "Idempotency-Key": form}
        status, found, _ = api("POST", "/v1/events", body=body, headers=headers)
        assert (status, found["stored"]) == (422, 11_997)
        assert [item["index"] for item in found["events"]] == [7, 5_007, 10_007]
    usage = api("GET", f"/v1/usage?account=acme&metric=long_{form}&period=2026-01")[1]
    assert usage["count"] == 11_997
