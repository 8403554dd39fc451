"""Splits a long JSON array into smaller arrays, so that decoding never blocks the event loop for long. Pure.

Decoding 16 MiB at once would stall all other requests for a second. This module finds the commas between the
array's entries without decoding them. Each piece ends at such a comma, so an error inside an entry is found
when its piece is decoded.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator
from typing import Final

import numpy as np

from tallymark_api import limits
from tallymark_documents.json_size import EVENT_VALUES_MAX
from tallymark_documents.problems import problem

PIECE_BYTES: Final = 64 * 1024
_WINDOW_BYTES: Final = 256 * 1024  # looked at in one step
_STEPS: Final = np.zeros(256, np.int8)  # by byte, how much deeper it leads
_STEPS[list(b"[{")] = 1
_STEPS[list(b"]}")] = -1


def json_pieces(body: bytes, *, is_batch: bool = True) -> Generator[None, None, list[bytes]]:
    """Return a body in pieces: a long array of events as shorter ones, anything else as it is.

    Yields between steps. `is_batch` says whether an array is one of events.

    Raises:
        ProblemError: the body has too many events, or one of them too many values.
    """
    if len(body) <= PIECE_BYTES:
        return [body]
    cuts, commas = [0], 0  # commas since the last cut, at any depth
    entries = 1
    depth = is_text = 0
    start = 0
    is_array = is_batch and body.lstrip()[:1] == b"["
    while start < len(body):
        end = min(start + _WINDOW_BYTES, len(body))
        while end < len(body) and body[end - 1] == 0x5C:  # a backslash belongs to what follows it
            end += 1
        # What a backslash precedes is no quotation mark.
        window = np.frombuffer(body[start:end].replace(b"\\\\", b"__").replace(b'\\"', b"__"), np.uint8)
        outside = np.bitwise_and(np.cumsum(window == 0x22, dtype=np.uint8) + is_text, 1) == 0
        depths = depth + np.cumsum(np.where(outside, _STEPS[window], 0), dtype=np.int32)
        found = outside & (window == 0x2C)
        between = np.flatnonzero(found & (depths == 1)) + start if is_array else np.zeros(0, np.int64)
        entries += len(between)
        if entries > limits.EVENTS_MAX:
            raise problem(
                413, "too_large", f"the request has over {limits.EVENTS_MAX} events: send fewer at once"
            )
        counts = np.cumsum(found)
        last = start
        for position in between.tolist():
            if position - cuts[-1] >= PIECE_BYTES and body[position + 1 : position + 64].lstrip()[:1] != b"]":
                commas += int(counts[position - start] - counts[last - start])
                _check(commas)
                cuts.append(position)
                commas, last = 0, position
        commas += int(counts[-1] - counts[last - start])
        _check(commas)
        is_text = int(not outside[-1])
        depth = int(depths[-1])
        start = end
        yield
    cuts.append(len(body))
    return [
        (b"[" if number else b"") + body[first + bool(number) : last] + (b"]" if last < len(body) else b"")
        for number, (first, last) in enumerate(itertools.pairwise(cuts))
    ]


def _check(commas: int) -> None:
    if commas > EVENT_VALUES_MAX:
        raise problem(
            413,
            "too_large",
            f"an event has over {EVENT_VALUES_MAX} values: send only the fields that are counted",
        )


def line_pieces(body: bytes) -> list[bytes]:
    """Return a body with an event a line in pieces that end with a line."""
    found, start = [], 0
    while start < len(body):
        end = body.find(b"\n", start + PIECE_BYTES) + 1 or len(body)
        found.append(body[start:end])
        start = end
    return found or [body]
