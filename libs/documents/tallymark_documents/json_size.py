"""Counts the values in a JSON body before it is decoded, without I/O.

Two or three bytes of JSON can decode to an object that costs a hundred bytes of memory and a microsecond of
work. Each route therefore limits the number of values in its body, as well as the number of bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from tallymark_core.library import core
from tallymark_documents.problems import problem


def json_values(body: bytes, _headers: Mapping[str, str] | None = None) -> int:
    """Return the number of values in JSON, or in lines of JSON. An empty array or object counts twice."""
    return core.count_json_values(body, len(body))


def check_event_values(event: bytes) -> None:
    """Refuse the JSON of an event that has too many values to be decoded in one step. Raises ProblemError."""
    if len(event) > EVENT_VALUES_MAX and json_values(event) > EVENT_VALUES_MAX:
        raise problem(
            413,
            "too_large",
            f"an event has over {EVENT_VALUES_MAX} values: send only the fields needed for metering",
        )


EVENT_VALUES_MAX: Final = 500_000  # in the JSON of an event
