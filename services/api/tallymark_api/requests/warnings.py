"""Puts a request's warnings into its response: into a header, and into the document if the route `warns`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec

from tallymark_api.requests.large_responses import Pieces
from tallymark_documents.warnings import warning_out
from tallymark_protocol.input_warnings import InputWarning, merged

HEADER: Final = "Tallymark-Warnings"
_HEADER_WARNINGS_MAX: Final = 5  # proxies have as little as 4 KiB for all headers of a response
_END: Final = b"}\n"  # of a document


class Warned(NamedTuple):
    """The document of a plain request that has warnings."""

    document: Any
    warnings: list[InputWarning]


def header_of(warnings: Iterable[InputWarning]) -> str:
    """Return the header's value: the first warnings as JSON, without the positions of their events."""
    first = merged(warnings)[:_HEADER_WARNINGS_MAX]
    return msgspec.json.encode([warning_out(one, has_events=False) for one in first]).decode()


def with_warnings[Body: (bytes, Pieces)](document: Body, warnings: Iterable[InputWarning]) -> Body:
    """Return a JSON object with the further field `warnings`. Long documents exist only as bytes."""
    if isinstance(document, Pieces):
        return Pieces([*document[:-2], _with_field(b"".join(document[-2:]), warnings)])
    return _with_field(document, warnings)


def _with_field(end: bytes, warnings: Iterable[InputWarning]) -> bytes:
    assert end.endswith(_END), "the document of a route that warns is an object"
    listed = msgspec.json.encode([*map(warning_out, merged(warnings))])
    return b'%b,"warnings":%b%b' % (end.removesuffix(_END), listed, _END)
