"""Naming and validation of loads. Pure.

A load's events are staged in a part of a metric, and count for the metric once the load is applied.

A part stores its events in an internal metric whose code starts with `MetricKind.PART`.
"""

from __future__ import annotations

import enum
import hashlib
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import MetricRecord, Part, make_record
from tallymark_protocol.errors import ErrorCode, InvalidRequestError
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_protocol.model import MetricSchema

MARK_DIGITS: Final = 16
# Begins the marks of versions that files make, of which one file has one mark for all its metrics.
FILE_MARK: Final = "f11e"
_HEX: Final = frozenset("0123456789abcdef")
# This prefix and a metric's code name the load that has copies of its earlier events.
BACKFILL_PREFIX: Final = "backfill from "


class LoadState(enum.StrEnum):
    """The state of a load, which determines whether its events count in totals."""

    STAGED = "staged"  # the events are stored, but don't count yet
    APPLIED = "applied"  # the events count
    REVERTED = "reverted"  # the load was undone, and its events don't count


def is_part(code: str) -> bool:
    """Return whether a metric is a part of another one."""
    return kind_of(code) is MetricKind.PART


def part_prefix(metric: str) -> str:
    """Return the prefix of the codes of a metric's parts. A key that is bound to the metric covers them."""
    return MetricKind.PART.value + hashlib.blake2b(metric.encode(), digest_size=8).hexdigest()


def version_code(metric: str, mark: str) -> str:
    """Return the code of the part that has a version's events.

    Args:
        metric: the code of the metric that has the load.
        mark: 16 hexadecimal digits, which name the version. The versions that one file makes in several
            metrics share them.
    """
    return part_prefix(metric) + mark


def check_version_code(metric: str, code: str) -> None:
    """Check a code that a caller has made for a new version. Raises InvalidRequestError."""
    mark = code[-MARK_DIGITS:]
    if len(mark) != MARK_DIGITS or not set(mark) <= _HEX or code != version_code(metric, mark):
        raise InvalidRequestError(f"{code!r:.80} is not a valid code for a load version of {metric!r}")


def check_load_name(name: str) -> None:
    """Check the name of a load.

    Raises:
        InvalidRequestError: the name is empty or too long, or has control characters.
    """
    if not isinstance(name, str) or not name or not name.isprintable():
        raise InvalidRequestError(f"a load's name must be text without control characters, not {name!r:.80}")
    if len(name.encode()) > limits.LOAD_NAME_BYTES_MAX:
        raise InvalidRequestError(
            f"the name {name!r:.40} of a load has more than {limits.LOAD_NAME_BYTES_MAX} bytes"
        )


def part_record(schema: MetricSchema, code: str, base: int) -> MetricRecord:
    """Return the metric that holds a part's events: like the part's own metric, but without thresholds.

    Raises:
        InvalidRequestError: the metric can't have parts.
    """
    if schema.aggregation.counts_distinct:
        raise InvalidRequestError(
            f"{schema.code!r} counts distinct values, which can't be subtracted from a total: it doesn't "
            "support loads",
            code=ErrorCode.INVALID_SCHEMA,
        )
    return make_record(
        base, msgspec.structs.replace(schema, code=code, thresholds=[], description="", name="")
    )


def with_parts(record: MetricRecord, parts: list[Part]) -> MetricRecord:
    """Return a metric's next version, for which exactly these parts count.

    Raises:
        InvalidRequestError: there are too many.
    """
    if len(parts) > limits.PARTS_MAX:
        raise InvalidRequestError(
            f"{limits.PARTS_MAX} loads count for {record.schema.code!r} already: reload several of them as a "
            "single load",
            code=ErrorCode.TOO_LARGE,
        )
    return msgspec.structs.replace(
        record, version=record.version + 1, parts=sorted(parts, key=lambda part: part.uid)
    )
