"""Handles the events of erased accounts in reads.

Listings omit them. An erased event keeps its time, its value and its declared dimension values, so most
totals from raw events stay exact. A total that needs erased text is refused for the erased account. Among
several accounts, its events count as the archive has redacted them: no filter finds their replaced values.
"""

from __future__ import annotations

from typing import Final

import msgspec
import numpy as np

from tallymark_protocol.errors import ErrorCode, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import EventRecord, StoreEvents
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_store.fold.erased_accounts import Erased, erased_string
from tallymark_store.queries.scan.archived_rows import Columns, IntArray

_TAG_TEXT: Final = 1  # the type tag of a string value
_FREE_VALUES: Final = "values of a dimension without declared values"


def check_listable(erased: Erased, request: StoreEvents) -> None:
    """Refuse to list the events of an erased account. Raises InvalidRequestError.

    A sender's report log is an exception: it is listed without its erased entries, so that one erased account
    doesn't stop the sender.
    """
    if not request.as_members and kind_of(request.metric_code or "") is not MetricKind.SENT:
        check_not_erased(erased, request.account_id)


def check_not_erased(erased: Erased, account: int | None) -> None:
    """Refuse a call about the events of an erased account. Raises InvalidRequestError."""
    if account is not None and erased.offset_of(account) >= 0:
        raise InvalidRequestError(
            f"account {account} was erased: its events can't be listed or corrected, and its totals are kept",
            code=ErrorCode.EVENTS_DROPPED,
            details={"erased_account": account},
        )


def without_erased(erased: Erased, events: list[EventRecord]) -> list[EventRecord]:
    """Return the events that aren't erased. The log keeps erased events until their segment is dropped."""
    if not erased.end:
        return events
    accounts = np.array([event.account_id for event in events], np.uint64)
    is_erased = erased.covers(accounts, np.array([event.offset for event in events], np.int64))
    return [event for event, gone in zip(events, is_erased.tolist(), strict=True) if not gone]


def anonymize_set_events(events: list[EventRecord]) -> list[EventRecord]:
    """Return COUNT_UNIQUE events as an erasure would leave them: without ids, and with strings replaced.

    The same value then compares equal, whether or not its account was erased.
    """
    return [
        msgspec.structs.replace(
            event,
            event_id=None,
            value=erased_string(event.value) if isinstance(event.value, str) else event.value,
        )
        for event in events
    ]


def check_log_not_erased(erased: Erased, account: int | None, first_offset: int) -> None:
    """Refuse a scan by a free dimension if the log has erased events at or after `first_offset`.

    Raises:
        UnavailableError: the log still has dimension values that were erased from the cells, so results from
            the two wouldn't match.
    """
    if first_offset < (erased.end - 1 if account is None else erased.offset_of(account)):
        raise _being_erased(_FREE_VALUES)


def _being_erased(what: str) -> UnavailableError:
    return UnavailableError(
        f"an account is being erased, and this query needs {what} of raw events: try again in a minute"
    )


def check_rows_not_erased(
    erased: Erased,
    rows: Columns,
    *,
    uid: int,
    account: int | None,
    intervals: tuple[IntArray, IntArray],
    needs_free_values: bool,
    counts_distinct: bool,
    is_among_others: bool,
    log_start: int,
) -> None:
    """Refuse a scan that needs an erased field of an archived event.

    Args:
        erased: the erased accounts.
        rows: rows of the archive.
        uid: the uid of the scan's metric.
        account: the scan's account; None: all accounts.
        intervals: the starts and the ends of the scan's sorted intervals.
        needs_free_values: whether the scan filters or groups by a dimension without declared values.
        counts_distinct: whether the metric counts distinct values, whose sets are kept only for whole billing
            periods.
        is_among_others: whether the scan is for a result about several accounts.
        log_start: the first offset that the scan reads from the log, where no event is redacted.

    Raises:
        InvalidRequestError: the scan needs an erased event's undeclared dimension value, or its string value.
        UnavailableError: the same among several accounts, until all of the account's events are redacted.
    """
    if not needs_free_values and not (rows.kind == _TAG_TEXT).any():
        return
    accounts, (starts, ends) = rows.account.view(np.uint64), intervals
    index = ends.searchsorted(rows.time_ns, side="right")
    is_needed = (index < len(ends)) & (starts.take(index, mode="clip") <= rows.time_ns)
    is_needed &= erased.covers(accounts, rows.offset) & (rows.uid.view(np.uint64) == np.uint64(uid))
    if account is not None:
        is_needed &= accounts == np.uint64(account)
    if not needs_free_values:
        is_needed &= rows.kind == _TAG_TEXT
    needed = np.broadcast_to(accounts, is_needed.shape)[is_needed]
    what = _FREE_VALUES if needs_free_values else "strings"
    if is_among_others:
        if (erased.offsets_of(needed) >= min(rows.clean_below, log_start)).any():
            raise _being_erased(what)
    elif len(needed):
        first = int(needed[0])
        kept = (
            "whole billing periods without filters and groups"
            if counts_distinct
            else "whole days in the metric's time zone"
        )
        raise InvalidRequestError(
            f"this query needs {what} of raw events, and account {first} was erased: ask for {kept}, or for "
            "another account",
            code=ErrorCode.EVENTS_DROPPED,
            details={"erased_account": first},
        )
