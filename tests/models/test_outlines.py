"""The paths that are free, and the outlines that leave an application. The cases are worked out by hand."""

import json
from pathlib import Path

import msgspec

from tallymark.models.counts import Tally
from tallymark.models.requests import is_metered, read_request

CASES = json.loads(Path(__file__).with_name("outlines.json").read_text(encoding="utf-8"))


def response_of(events):
    tally = Tally()
    stream = b"".join(b"data: %b\r\n\r\n" % msgspec.json.encode(event) for event in events)
    assert b"".join(tally.read_stream(bytes([byte])) for byte in stream) == stream
    return tally.outline()


def in_python():
    return msgspec.to_builtins(
        {
            "metered": [path for path in CASES["free"] + CASES["metered"] if is_metered("POST", path)],
            "requests": [
                read_request("", "", msgspec.json.encode(one["body"])).outline for one in CASES["requests"]
            ],
            "responses": [response_of(one["events"]) for one in CASES["responses"]],
        }
    )


def test_cases():
    """`test_javascript_outlines.py` holds JavaScript to these cases too."""
    results = in_python()
    assert results["metered"] == CASES["metered"]
    for case, found in zip(CASES["requests"], results["requests"], strict=True):
        assert found == {"fields": case["fields"], "size": len(msgspec.json.encode(case["body"]))}, case[
            "name"
        ]
    for case, found in zip(CASES["responses"], results["responses"], strict=True):
        assert found == {"fields": case["fields"], "counts": case["counts"]}, case["name"]
