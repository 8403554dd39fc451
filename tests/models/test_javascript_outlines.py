"""The JavaScript client outlines generated requests and responses as Python does, and survives any bytes."""

import base64
import itertools
import json
import random
import re
import subprocess
from pathlib import Path

import msgspec
import pytest

from tallymark.models import outlines, requests
from tallymark_protocol.messages import Outline
from tests.clients.javascript import PACKAGE

from .clouds import aws_chunks, aws_message
from .test_outlines import CASES

pytestmark = pytest.mark.ci


def words_in(module, script):
    """Return the words of both languages' sources, so that a key which only one of them knows is tried."""
    text = Path(module.__file__).read_text() + (PACKAGE / "src/models" / script).read_text()
    words = set(re.findall(r"[a-z][\w-]*", " ".join(re.findall(r'["`].*["`]', text))))
    for head, choices, tail in re.findall(r"(\w*)\(([\w|]+)\)(\w*)", text):
        words |= {head + choice + tail for choice in choices.split("|")}
    return sorted(words)


KEYS = words_in(outlines, "outlines.js")
COMMON = ["type", "usage", "choices", "content", "tools", "model", "maxTokens", "finish_reason", "metadata"]
ODD = ["__proto__", "constructor", "toJSON", "length", "", "a/b", "größe", "k" * 65, "MAX_TOKENS", "model\n"]
TEXTS = ["", "text", "openrouter:advisor", "größe 字", '"}{\\', "\n\ndata: {}", "😀" * 256, "x" * 257]
VALUES = [*TEXTS, None, True, False, 0, -1, 7, 2.5, 2**53 - 1, 2**53, [1, 2.5]]


def generated(rng, depth=4):
    def value():
        shape = rng.random() if depth else 1
        if shape < 0.2:
            return [value() for _ in range(rng.randrange(4))]
        return generated(rng, depth - 1) if shape < 0.5 else rng.choice(VALUES)

    return {rng.choice(rng.choice([KEYS, COMMON, COMMON, ODD])): value() for _ in range(rng.randrange(6))}


def framed(rng, documents):
    texts, end = [*map(msgspec.json.encode, documents)], rng.choice([b"\n", b"\r\n", b"\r"])
    events = b"".join(b"data: " + text + 2 * end for text in texts)
    return rng.choice([events, end.join(texts), b"[%b]" % b",".join(texts), b"".join(aws_chunks(documents))])


def in_javascript(**inputs):
    program = Path(__file__).with_name("outlines.mjs")
    return json.loads(subprocess.check_output(["node", program], input=json.dumps(inputs).encode()))


def outlines_of(rng, texts, responses):
    """Return JavaScript's outlines. Each is valid, and each response has reached its caller unchanged."""

    def pieces_of(content):
        cuts = [0, *sorted(rng.choices(range(len(content) + 1), k=20)), len(content)]
        return [base64.b64encode(content[start:end]).decode() for start, end in itertools.pairwise(cuts)]

    found = in_javascript(requests=texts, responses=[*map(pieces_of, responses)])
    assert [base64.b64decode(one["passed"]) for one in found["responses"]] == responses
    documents = [*found["requests"], *(one["outline"] for one in found["responses"])]
    return msgspec.json.decode(json.dumps(documents), type=list[Outline])


def in_python(documents, *, is_response):
    outliner = outlines.Outliner(is_response=is_response)
    for document in documents:
        outliner.add(document)
    return outliner.outline


@pytest.mark.parametrize("seed", range(5))
def test_outlines_are_those_of_python(seed):
    rng, wide = random.Random(seed), {f"key{number}": number for number in range(1_100)}
    each_key = [{key: ["text", 7, {"id": "text", "input": {"n": 1}}]} for key in KEYS]
    streams = [
        *([one["body"]] for one in CASES["requests"]),
        *(one["events"] for one in CASES["responses"]),
        *([generated(rng) for _ in range(rng.randint(1, 4))] for _ in range(300)),
        *([{**one, "content": one, "tools": {**one, "type": "openrouter:advisor"}}] for one in each_key),
        [{"models": [*wide], "usage": {"steps": [wide], "total": 1}, **wide}],
        [json.loads('{"item":' * 30 + "1" + "}" * 30)],
    ]
    found = outlines_of(rng, [json.dumps(one[0]) for one in streams], [framed(rng, one) for one in streams])
    for number, stream in enumerate(streams):
        assert found[number] == in_python(stream[:1], is_response=False), stream[0]
        assert found[len(streams) + number] == in_python(stream, is_response=True), stream


@pytest.mark.parametrize("seed", range(5))
def test_no_bytes_make_the_reader_crash_or_hang(seed):
    rng = random.Random(seed)

    def damaged():
        content = bytearray(framed(rng, [generated(rng) for _ in range(rng.randint(1, 3))]))
        for _ in range(rng.randint(1, 3)):
            start = rng.randint(0, rng.choice([8, len(content)]))
            content[start : start + rng.randrange(4)] = rng.randbytes(rng.randrange(4))
        return bytes(content)

    contents = [
        *(damaged() for _ in range(500)),
        *(b'{"%b":' % key * 20_000 + b"1" + b"}" * 20_000 for key in (b"content", b"usage", b"other")),
        *(byte * 20_000 for byte in (b"\0", b"\1", b"\n", b"{", b"[", b"data:\n")),
        rb'{"model": "\ud800", "n": 1e999, "usage": {"a": -1e999, "b": "\udc00"}, "choices": [null]}',
    ]
    outlines_of(rng, [one.decode(errors="replace") for one in contents], contents)


def test_converse_events_and_exceptions_of_bedrock():
    usage = {"usage": {"inputTokens": 5}}
    content = aws_message(usage, event="metadata", message="event") + aws_message({}, message="exception")
    events = [{"metadata": usage}, {"type": "error", "error": {"type": "exception"}}]
    assert outlines_of(random.Random(0), [], [content]) == [in_python(events, is_response=True)]


def test_the_same_paths_are_free():
    words = [*words_in(requests, "requests.js"), "..", "m:countTokens", "count-tokens:rawPredict"]
    paths = [f"/v1/{one}{id_}/{other}" for one in words for id_ in ("", "/id") for other in words]
    paths += CASES["free"] + CASES["metered"]
    found = in_javascript(paths=paths)["paths"]
    assert not [
        path for path, one in zip(paths, found, strict=True) if one != requests.is_metered("POST", path)
    ]
