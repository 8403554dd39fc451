"""Decodes the events of a Unimeter request into columns. Pure.

Each event and each property is a row of 96 bytes. A request's events of one metric become one `Batch`; events
with a timestamp get a separate `Batch`, because they have ids. Python code runs once per distinct metric and
property, not per event.

**Ids.** The protocol has no event ids, and clients retry a request whose response was lost. An event with a
timestamp therefore gets an id made of its whole content and its index among the identical events of its
request: a retried request counts once, and identical events in one request each count. The id contains these
fields verbatim, because it must never collide with another event's id. An event without a timestamp is a new
event in every request, and has no id.
"""

from __future__ import annotations

import hashlib
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from tallymark_ingest.unimeter.layout import INGEST_HEAD, NAME_BYTES, ROW_BYTES, text_of
from tallymark_protocol import limits
from tallymark_protocol.chunks.sections import property_set
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import OperationType, PropertySets

Words = npt.NDArray[np.uint64]
Numbers = npt.NDArray[np.int64]

_WORDS: Final = ROW_BYTES // 8
# The words of an event's row.
_CODE: Final = slice(0, 8)
_ACCOUNT, _TIME, _VALUE, _SMALL = 8, 9, 10, 11  # the last has the operation, then the number of properties
_DIGEST_BYTES: Final = 16  # of a property set
# Odd numbers without a pattern, by which the words of rows are multiplied to find equal rows. They decide
# about speed alone.
_FACTORS: Final = np.frombuffer(hashlib.shake_128(b"rows").digest(ROW_BYTES), np.uint64) | np.uint64(1)


class Batch(NamedTuple):
    """Events of one metric as the columns of `AsyncClient.ingest_columns`."""

    metric_code: str
    account_ids: Words
    values: Words
    timestamps_ns: Numbers | None  # None: the time of storing
    ids: npt.NDArray[np.uint8] | None  # a row for each event
    properties: PropertySets | None
    operations: npt.NDArray[np.uint8] | None


def batches_of(payload: bytes) -> list[Batch]:
    """Return the events of an ingest request.

    Raises:
        InvalidRequestError: the payload isn't as long as it says, or names too many metrics.
    """
    if len(payload) < INGEST_HEAD.size:
        raise InvalidRequestError(f"an ingest request of {len(payload)} bytes is too short")
    count, property_count = INGEST_HEAD.unpack_from(payload)
    if len(payload) != INGEST_HEAD.size + ROW_BYTES * (count + property_count):
        raise InvalidRequestError(
            f"an ingest request of {len(payload)} bytes can't hold {count} events and {property_count} "
            "properties"
        )
    if not count:
        return []
    rows = np.frombuffer(payload, np.dtype("<u8"), offset=INGEST_HEAD.size).reshape(-1, _WORDS)
    events = rows[:count]
    codes, metrics = _metrics_of(events[:, _CODE])
    small = events[:, _SMALL]
    # ADD is what an event does anyway.
    operations = (small & 0xFF).astype(np.uint8)
    operations[operations == OperationType.ADD] = OperationType.NONE
    sets, set_numbers = _sets_of(rows[count:], (small >> 8 & 0xFF).astype(np.int64))
    times = events[:, _TIME].view("<i8")
    is_timed = times != 0
    ids = _ids_of(events, metrics, operations, sets, set_numbers) if is_timed.any() else None

    groups = 2 * metrics + is_timed
    batches = []
    for chosen in _alike(groups):
        timed = ids is not None and bool(is_timed[chosen[0]])
        batches.append(
            Batch(
                codes[metrics[chosen[0]]],
                events[chosen, _ACCOUNT],
                events[chosen, _VALUE],
                times[chosen] if timed else None,
                ids[chosen] if timed and ids is not None else None,
                PropertySets(set_numbers[chosen], sets) if set_numbers[chosen].any() else None,
                operations[chosen] if operations[chosen].any() else None,
            )
        )
    return batches


def _alike(groups: Numbers) -> list[Numbers]:
    """Return for each group the indexes of its entries, in their order."""
    if (groups == groups[0]).all():
        return [np.arange(len(groups))]
    order = np.argsort(groups, kind="stable")
    return np.split(order, np.flatnonzero(np.diff(groups[order])) + 1)


def _distinct(rows: npt.NDArray[Any]) -> tuple[Numbers, Numbers]:
    """Return where each distinct row comes first, and for each row the number of its like among these."""
    words = rows.astype(np.uint64, copy=False)
    if (words == words[0]).all():
        return np.zeros(1, np.int64), np.zeros(len(words), np.int64)
    sums = _sums_of(words)
    _, first, numbers = np.unique(sums, return_index=True, return_inverse=True)
    if not (words[first[numbers]] == words).all():  # two different rows have one sum
        _, first, numbers = np.unique(words, axis=0, return_index=True, return_inverse=True)
    return first, numbers.reshape(-1)


def _sums_of(words: Words) -> Words:
    """Return a number for each row: equal ones for equal rows, and hardly ever equal ones for others."""
    sums: Words = (words * _FACTORS[: words.shape[1]]).sum(axis=1, dtype=np.uint64)
    return sums


def _metrics_of(fields: Words) -> tuple[list[str], Numbers]:
    """Return the metric codes, and for each event the number of its code."""
    first, numbers = _distinct(fields)
    if len(first) > limits.CHUNK_METRICS_MAX:
        raise InvalidRequestError(
            f"a request names {len(first)} metrics: at most {limits.CHUNK_METRICS_MAX} are allowed"
        )
    # Fields may differ behind their text.
    codes: dict[str, int] = {}
    merged = [codes.setdefault(text_of(fields[index].tobytes()), len(codes)) for index in first]
    return list(codes), np.array(merged)[numbers]


def _sets_of(rows: Words, counts: Numbers) -> tuple[list[dict[str, str]], Numbers]:
    """Return the distinct property sets, and each event's set number: 0 for none, k for `sets[k - 1]`."""
    numbers = np.zeros(len(counts), np.int64)
    count = int(counts.sum())
    if count != len(rows):
        raise InvalidRequestError(f"the events have {count} properties, but the request contains {len(rows)}")
    if not len(rows):
        return [], numbers
    first, kinds = _distinct(rows)
    properties = [_property_of(rows[index].tobytes()) for index in first]
    starts = np.cumsum(counts) - counts
    found: dict[tuple[tuple[str, str], ...], int] = {(): 0}
    for count in np.unique(counts[counts > 0]).tolist():
        chosen = np.flatnonzero(counts == count)
        lists = kinds[starts[chosen, None] + np.arange(count)]
        for_each, like = _distinct_lists(lists)
        # A property without a key can't be asked for. Of a key that comes twice, the last value holds.
        made = [dict(properties[kind] for kind in lists[index].tolist()) for index in for_each]
        keys = [tuple(sorted((key, value) for key, value in entry.items() if key)) for entry in made]
        numbers[chosen] = np.array([found.setdefault(key, len(found)) for key in keys])[like]
    return [dict(key) for key in found if key], numbers


def _distinct_lists(lists: Numbers) -> tuple[Numbers, Numbers]:
    """Return what `_distinct` does, for rows of any length."""
    numbers = np.zeros((len(lists), 1), np.int64)
    first = np.zeros(1, np.int64)
    for start in range(0, lists.shape[1], _WORDS - 1):
        first, like = _distinct(np.column_stack([numbers, lists[:, start : start + _WORDS - 1]]))
        numbers = like[:, None]
    return first, numbers[:, 0]


def _property_of(row: bytes) -> tuple[str, str]:
    return text_of(row[:NAME_BYTES]), text_of(row[NAME_BYTES:])


def _ids_of(
    events: Words,
    metrics: Numbers,
    operations: npt.NDArray[np.uint8],
    sets: list[dict[str, str]],
    set_numbers: Numbers,
) -> npt.NDArray[np.uint8]:
    """Return for each event an id of its content, without account and metric, which scope ids anyway."""
    said = np.column_stack(
        [
            events[:, _ACCOUNT : _VALUE + 1],
            metrics.astype(np.uint64),
            operations.astype(np.uint64),
            set_numbers.astype(np.uint64),
        ]
    )
    digests = np.zeros((len(sets) + 1, _DIGEST_BYTES), np.uint8)
    for number, entry in enumerate(sets, 1):
        digest = hashlib.blake2b(property_set(entry.items()), digest_size=_DIGEST_BYTES)
        digests[number] = np.frombuffer(digest.digest(), np.uint8)
    return np.column_stack(
        [
            np.ascontiguousarray(events[:, _TIME : _VALUE + 1]).view(np.uint8),
            operations,
            _ordinals(said).astype("<u4")[:, None].view(np.uint8),
            digests[set_numbers],
        ]
    )


def _ordinals(rows: Words) -> Numbers:
    """Return the number of each row among those equal to it, from 0."""
    ordinals = np.zeros(len(rows), np.int64)
    sums = np.sort(_sums_of(rows))
    if not (sums[1:] == sums[:-1]).any():
        return ordinals  # all rows differ, as usual
    _, like = _distinct(rows)
    order = np.argsort(like, kind="stable")
    lengths = np.bincount(like)
    ordinals[order] = np.arange(len(rows)) - np.repeat(np.cumsum(lengths) - lengths, lengths)
    return ordinals
