"""A request that is recognised by its head is the request that llhttp makes of the same bytes."""

import random

import pytest

from tallymark_runtime.http import known_heads
from tallymark_runtime.http.known_heads import KnownHeads
from tallymark_runtime.http.request import untrimmed
from tallymark_runtime.http.request_parser import RequestParser

POST = (
    b"POST /v1/take HTTP/1.1\r\nHost: a\r\nIdempotency-Key: k 1\r\nAuthorization: Bearer tm_1\r\n"
    b"content-length: 5\r\n\r\nhello"
)
GET = b"GET /v1/usage?account=a%20b&metric=m HTTP/1.1\r\nHost: a\r\nTallymark-Account: bob\r\n\r\n"
PIECES = [
    *(bytes([one]) for one in b' \t\r\n\0\x7f\xff#?:0159aZ%"'),
    b"",
    b"\r\n",
    b"\r\n\r\n",
    b"\r\nContent-Length: 5",
    b"\r\nTransfer-Encoding: chunked",
    b"\r\nIdempotency-Key: other",
    b"\r\nTallymark-Account: eve",
    b"\r\nConnection: close",
    b"\r\nExpect: 100-continue",
    GET,
]


def parsed(data):
    """Return the request if llhttp finds exactly one."""
    parser = RequestParser()
    parser.feed(data)
    return parser.requests[0] if parser.is_idle and len(parser.requests) == 1 else None


def seen(request):
    headers = sorted((name.lower(), untrimmed(value)) for name, value in request.headers.items())
    flags = request.keeps_alive, request.is_http_1_0, request.expects_continue
    return request.method, request.raw_path, request.raw_query, headers, request.unread, flags


def changed(rng, data):
    at = rng.randrange(len(data) + 1)
    return data[:at] + rng.choice(PIECES) + data[at + rng.randrange(2) :]


@pytest.mark.parametrize("seed", range(3))
def test_whatever_is_recognised_is_what_llhttp_reads(seed):
    rng, recognised = random.Random(seed), 0
    for _ in range(400):
        heads, sample = KnownHeads(), rng.choice([POST, GET])
        sample = changed(rng, sample) if rng.random() < 0.6 else sample
        if (request := parsed(sample)) is None:
            continue
        heads.learn(sample, request)
        for data in (sample, *(changed(rng, sample) for _ in range(25))):
            if (found := heads.find(data)) is not None:
                recognised += data != sample
                assert parsed(data) is not None, data
                assert seen(found[0].request_of(*found[1:])) == seen(parsed(data)), data
    assert recognised > 300


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"tm_1", b"tm_2"),
        (b"Host: a", b"Host: b"),
        (b"take", b"tak"),
        (b"hello", b"hell"),
        (b"hello", b"hello!"),
    ],
)
def test_another_key_host_path_or_length_is_not_recognised(old, new):
    heads = KnownHeads()
    heads.learn(POST, parsed(POST))
    assert heads.find(POST.replace(b"k 1", b"other").replace(b"5\r\n\r\nhello", b"2\r\n\r\nhi"))
    assert heads.find(POST.replace(old, new)) is None


def test_a_parser_within_a_method_is_not_idle():
    parser = RequestParser()
    parser.feed(GET + b"PRO")
    assert (len(parser.requests), parser.is_idle) == (1, False)


def test_heads_are_bounded(monkeypatch):
    monkeypatch.setattr(known_heads, "HEADS_MAX", 3)
    heads, samples = KnownHeads(), [POST.replace(b"tm_1", b"tm_%d" % number) for number in range(10)]
    for sample in samples:
        heads.learn(sample, parsed(sample))
    assert 1 <= sum(heads.find(sample) is not None for sample in samples) <= 3
