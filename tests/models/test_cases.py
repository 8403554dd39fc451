"""What requests reserve and responses settle, in Python and in JavaScript.

The cases have the values worked out by hand.
"""

import json
import subprocess
from pathlib import Path

import msgspec
import pytest

from tallymark import InvalidRequestError
from tallymark.models.counts import Tally
from tallymark.models.requests import Assumptions, is_metered, read_request
from tallymark_protocol.messages import ModelQuote, ModelVariant
from tallymark_protocol.rules.model_calls import KINDS

HERE = Path(__file__).parent
CASES = json.loads((HERE / "cases.json").read_text(encoding="utf-8"))
VARIANTS = [
    ModelVariant("m", "", -1),
    ModelVariant("m priority", "priority", -1),
    ModelVariant("m >1000", "", 1_000),
]
QUOTE = ModelQuote(0, dict(zip(KINDS, KINDS, strict=True)), VARIANTS, 0, "")


def read(path, body):
    return is_metered("POST", path) and read_request(
        path, msgspec.json.encode(body), Assumptions(10_000, 4_096)
    )


def request_of(case):
    try:
        found = read(case["path"], case["body"])
    except InvalidRequestError as error:
        return {"error": error.message}
    return {"most": found.most, "tier": found.tier}


def response_of(case):
    tally = Tally(read("/v1/responses", {"model": "m"}))
    if "body" in case:
        tally.read_body(msgspec.json.encode(case["body"]))
    stream = b"".join(b"data: %b\r\n\r\n" % msgspec.json.encode(event) for event in case.get("events", ()))
    assert b"".join(tally.read_stream(bytes([byte])) for byte in stream) == stream
    return tally.settled(QUOTE)._asdict()


def in_python():
    return {
        "requests": [*map(request_of, CASES["requests"])],
        "responses": [*map(response_of, CASES["responses"])],
    }


def in_javascript():
    quote = {"metrics": QUOTE.metrics, "variants": [*map(msgspec.structs.asdict, VARIANTS)]}
    return json.loads(subprocess.check_output(["node", HERE / "cases.mjs", json.dumps(quote)]))


@pytest.mark.parametrize("results_of", [in_python, pytest.param(in_javascript, marks=pytest.mark.ci)])
def test_cases(results_of):
    results = results_of()
    for case, found in zip(CASES["requests"], results["requests"], strict=True):
        if "error" in case:
            assert case["error"] in found["error"], case["name"]
            continue
        size = (
            len(msgspec.json.encode(case["body"])) if case.get("bytes") else 0
        )  # of the body, besides the case's number
        most = case["most"] | {"input_tokens": case["most"]["input_tokens"] + size}
        assert found == {"most": most, "tier": case.get("tier", "")}, case["name"]
    for case, found in zip(CASES["responses"], results["responses"], strict=True):
        properties = {"priced_as": case["priced_as"]}
        assert found == {
            "used": case["used"],
            "estimated": case.get("estimated", []),
            "properties": properties,
        }, case["name"]
