"""Parses the body of `POST /v1/events`: one event, an array, or one event per line. Pure.

An invalid event is refused individually, with its position. The whole request is refused only if the body
isn't JSON.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from tallymark_api import limits
from tallymark_documents.cloud_events import BATCH, ONE, CloudEvent, from_headers
from tallymark_documents.problems import RefusedEvent, problem
from tallymark_documents.usage import NewEvent
from tallymark_documents.values import decimal_decoder

LINES: Final = frozenset(
    {"application/x-ndjson", "application/jsonl", "application/x-jsonlines", "application/jsonlines"}
)
_LINES_ADVICE: Final = "; one event per line needs `Content-Type: application/x-ndjson`"
_decoder: Final = decimal_decoder(NewEvent | list[NewEvent])
_lines_decoder: Final = decimal_decoder(NewEvent)
_any_decoder: Final = decimal_decoder(Any)
_encoder: Final = msgspec.json.Encoder(order="sorted")


def events_of(body: bytes, content_type: str) -> tuple[list[tuple[int, NewEvent]], list[RefusedEvent]]:
    """Return a body's events with their positions, and those that can't be read.

    Raises:
        ProblemError: the body is no JSON, or has too many events.
    """
    has_lines = content_type in LINES
    try:
        if has_lines:
            found: NewEvent | list[NewEvent] = _lines_decoder.decode_lines(body)
        else:
            found = _decoder.decode(body)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return _one_by_one(body, has_lines=has_lines)
    events = found if isinstance(found, list) else [found]
    check_count(len(events))
    return list(enumerate(events)), []


def one_event_of(body: bytes) -> NewEvent:
    """Return the event of a body that is one valid event. Raises the errors of msgspec for any other body."""
    found: NewEvent = _lines_decoder.decode(body)
    return found


def cloud_events_of(
    body: bytes, content_type: str, headers: Mapping[str, str], *, has_lines: bool
) -> tuple[list[tuple[int, CloudEvent]], list[RefusedEvent]] | None:
    """Return a body's CloudEvents with their positions, and those that can't be read; None for other bodies.

    `has_lines` is what `has_cloud_lines` says of the whole body.

    Raises:
        ProblemError: the body is no JSON, or has too many events.
    """
    if not has_lines and content_type not in {ONE, BATCH}:
        event = from_headers(headers, body)
        return None if event is None else ([(0, event)], [])
    return _each(_documents(body, has_lines=has_lines), CloudEvent)


def has_cloud_lines(body: bytes, content_type: str) -> bool:
    """Tell whether a body has a CloudEvent a line, by its first one."""
    if content_type not in LINES:
        return False
    start = len(body) - len(body.lstrip())
    end = body.find(b"\n", start)
    line = body[start : len(body) if end < 0 else end]
    if b'"specversion"' not in line:
        return False
    try:
        document = _any_decoder.decode(line)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return False
    return isinstance(document, dict) and "specversion" in document


def _one_by_one(body: bytes, *, has_lines: bool) -> tuple[list[tuple[int, NewEvent]], list[RefusedEvent]]:
    return _each(_documents(body, has_lines=has_lines), NewEvent)


def _documents(body: bytes, *, has_lines: bool) -> list[Any]:
    try:
        document = _any_decoder.decode_lines(body) if has_lines else _any_decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        advice = "" if has_lines or b"\n" not in body.strip() else _LINES_ADVICE
        raise problem(400, "malformed", f"the body is not JSON: {error!s:.300}{advice}") from None
    items = document if isinstance(document, list) else [document]
    check_count(len(items))
    return items


def _each[T: (NewEvent, CloudEvent)](
    items: list[Any], kind: type[T]
) -> tuple[list[tuple[int, T]], list[RefusedEvent]]:
    good, refused = [], []
    for index, item in enumerate(items):
        try:
            good.append((index, msgspec.convert(item, kind)))
        except msgspec.ValidationError as error:
            is_cloud = kind is NewEvent and isinstance(item, dict) and "specversion" in item
            advice = f"; a CloudEvent needs `Content-Type: {ONE}`" if is_cloud else ""
            if not is_cloud and str(error).endswith("got `int` - at `$.id`"):
                advice = '; send the id as text, such as "101"'
            refused.append(RefusedEvent(index, "malformed", f"{error!s:.300}{advice}"))
    return good, refused


def check_count(count: int) -> None:
    """Refuse a request with too many events. Raises ProblemError."""
    if count > limits.EVENTS_MAX:
        raise problem(
            413, "too_large", f"the request has {count} events: at most {limits.EVENTS_MAX} are allowed"
        )


class DerivedIds:
    """The ids of events without one, in a request with an `Idempotency-Key`.

    An id is made from the key, the event's content, and its number among equal events: so a repeated request
    has the same ids, and the second of two equal events counts.
    """

    def __init__(self, key: str) -> None:
        self._key = key
        self._seen: Counter[bytes] = Counter()

    def next(self, event: NewEvent) -> str:
        """Return the id of the request's next event."""
        digest = keyed_digest(self._key, event)
        self._seen[digest] += 1
        return _id_of(digest, self._seen[digest])


def derived_id(key: str, event: NewEvent) -> str:
    """Return the id that `DerivedIds` gives a request's only event."""
    return _id_of(keyed_digest(key, event), 1)


def _id_of(digest: bytes, number: int) -> str:
    return f"{digest.hex()}:{number}"


def keyed_digest(key: str, content: Any) -> bytes:
    """Return what tells content with an `Idempotency-Key` from other content, however its JSON is written."""
    said = key.encode("utf-8", "surrogateescape") + b"\0" + _encoder.encode(content)
    return hashlib.blake2b(said, digest_size=16).digest()
