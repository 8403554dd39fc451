"""Recognises a request whose head repeats an earlier head, so that it needn't be parsed.

An application sends the same head again and again, except for the query and a few headers such as
`Content-Length`. Without those values, the head must equal, byte for byte, a head that llhttp has accepted.
The values may have only characters that llhttp accepts in any such head.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from multidict import CIMultiDict

from tallymark_runtime.http.request import Request

REQUEST_BYTES_MAX: Final = 4 * 1024  # of a request that is recognised, with its body
HEADS_MAX: Final = 256

# Rights never depend on these headers, so a verdict on a head holds for all its requests.
_VARYING: Final = re.compile(
    rb"\n((?i:content-length|idempotency-key|tallymark-account|tallymark-properties|trace(?:parent|state)|"
    rb"baggage|sentry-trace|x-(?:request-id|real-ip|forwarded-for|amzn-trace-id|datadog-[a-z]+-id))): "
    rb"([!-~][ -~]*+)(?<! )(?=\r\n|\Z)"
).split
_QUERY: Final = re.compile(rb"([A-Z]+ /[^ ?#\r\n]*+\?)([\w%&=+.,:/@~*!$'();-]*+)(?= )").match
_UNUSUAL: Final = ("Transfer-Encoding", "Expect", "Upgrade")


class Head:
    """A head without its query and the values of its varying headers.

    Args:
        request: a complete request with this head, after which its connection stays open.
        names: of the varying headers, in the order of the head.

    Attributes:
        request: has the fixed headers. It stands in for the head's requests while they are in a batch.
        positions: of the varying headers among the values, by their names in lower case.
        length_at: the position of `Content-Length`; None for a head without a body.
        route: for the server's own use.
    """

    __slots__ = ("headers", "held_bytes", "length_at", "positions", "request", "route")

    def __init__(self, request: Request, names: Sequence[str] = ()) -> None:
        self.headers, self.held_bytes = request.headers.copy(), request.held_bytes
        for name in names:
            del self.headers[name]
        self.positions = {name.lower(): at for at, name in enumerate(names)}
        self.length_at = self.positions.get("content-length")
        self.request = _complete(request, self.headers)
        self.route: Any = None

    def request_of(self, query: str, values: list[bytes], body: bytes) -> Request:
        """Return a request with this head, as the parser would make it."""
        request = _complete(self.request, self.headers.copy())
        for name, at in self.positions.items():
            request.headers.add(name, values[at].decode())
        request.raw_query, request.unread = query, bytearray(body)
        return request


def _complete(model: Request, headers: CIMultiDict[str]) -> Request:
    request = Request(model.method, model.raw_path, headers, is_http_1_0=model.is_http_1_0, keeps_alive=True)
    request.is_complete, request.held_bytes, request.caller_id = True, model.held_bytes, model.caller_id
    return request


class KnownHeads:
    """The latest heads of one server's requests."""

    def __init__(self) -> None:
        self._heads: dict[tuple[bytes, ...], Head] = {}

    def find(self, data: bytes) -> tuple[Head, str, list[bytes], bytes] | None:
        """Return the head, query, varying values and body, if the bytes are one request with a known head."""
        fixed, query, values, body = _parts_of(data)
        if (head := self._heads.get(fixed)) is None:
            return None
        if body if head.length_at is None else values[head.length_at] != b"%d" % len(body):
            return None
        return head, query, values, body

    def learn(self, data: bytes, request: Request) -> None:
        """Remember the head of a complete request that llhttp has just made of exactly these bytes."""
        fixed, query, values, body = _parts_of(data)
        headers, names = request.headers, [name.decode() for name in fixed[1::2]]
        if (
            fixed
            and request.keeps_alive
            and not request.is_http_1_0
            and (bytearray(body), query) == (request.unread, request.raw_query)
            and not any(map(headers.__contains__, _UNUSUAL))
            and [headers.getall(name, None) for name in names] == [[value.decode()] for value in values]
        ):
            head = Head(request, names)
            if "Content-Length" not in head.headers:
                if len(self._heads) >= HEADS_MAX:
                    self._heads.clear()
                self._heads[fixed] = head


def _parts_of(data: bytes) -> tuple[tuple[bytes, ...], str, list[bytes], bytes]:
    """Return a request's fixed pieces, its query, its varying values and its body.

    Every second piece is the name of a varying header. There are no pieces if the head is incomplete.
    """
    head, end, body = data.partition(b"\r\n\r\n")
    if not end:
        return (), "", [], b""
    query = ""
    if (line := _QUERY(head)) is not None:
        query, head = line[2].decode(), line[1] + head[line.end() :]
    pieces = _VARYING(head)
    values = pieces[2::3]
    del pieces[2::3]
    return tuple(pieces), query, values, body
