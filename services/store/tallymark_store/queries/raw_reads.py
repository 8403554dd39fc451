"""Reads the raw events of one metric slot, ignoring corrections, voids and loads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tallymark_runtime.system.memory import MIB, by_memory
from tallymark_store.fold.billing.correction_steps import Ints
from tallymark_store.queries.bound_queries import QueryBinder
from tallymark_store.queries.scan.event_pages import EventsScan
from tallymark_store.queries.scan.raw_totals import ROWS_MAX, TotalsScan
from tallymark_store.queries.scan.record_source import rows_between
from tallymark_store.queries.scan.scanned_metric import GroupKey
from tallymark_store.queries.scan.value_pages import ValueNumbers, ValuesScan
from tallymark_store.queries.stepped_reads import SteppedRead

_PAGE_EVENTS: Final = 100_000
# Less than the rows of an archive's row group, so that a row group becomes a page without being copied.
_PAGE_VALUES: Final = 60_000
_PAGE_BYTES: Final = by_memory(8 * MIB, 64 * MIB)
_UNIQUES_MAX: Final = by_memory(1 << 19, 8 << 20)


class Window(NamedTuple):
    """Selects a metric's events by account, event time and offset."""

    account: int | None  # None: all accounts
    times: tuple[int, int]  # half-open
    offsets: tuple[int, int]  # half-open


class RawReads:
    """Prepares reads of raw events."""

    def __init__(self, binder: QueryBinder) -> None:
        self._binder = binder

    def may_have_events(self, window: Window) -> bool:
        """Return whether the log has a record at a window's offsets whose event times overlap the window."""
        rows, (start_ns, end_ns) = rows_between(self._binder.source, *window.offsets), window.times
        return bool(((rows.max_time_ns >= start_ns) & (rows.min_time_ns < end_ns)).any())

    def events(self, slot: int, window: Window, *, is_in_log: bool = False) -> SteppedRead[EventsScan]:
        """Prepare the first page of a window's events.

        With `is_in_log`, the caller knows that the log has all of them, and the archive isn't read.
        """
        scan = EventsScan(
            self._binder.source,
            account=window.account,
            metric=self._binder.metric(slot),
            start_ns=window.times[0],
            end_ns=window.times[1],
            from_offset=window.offsets[0],
            applied=window.offsets[1],
            limit=_PAGE_EVENTS,
            bytes_max=_PAGE_BYTES,
            archived=None if is_in_log else self._binder.archive(),
        )
        return SteppedRead([scan], lambda: scan)

    def values(
        self,
        slot: int,
        window: Window,
        choices: Mapping[str, Sequence[str]],
        numbered: Sequence[ValueNumbers] = (),
    ) -> ValuesScan:
        """Prepare to read a window's events as columns."""
        return ValuesScan(
            self._binder.source,
            account=window.account,
            metric=self._binder.metric(slot),
            times=window.times,
            offsets=window.offsets,
            limit=_PAGE_VALUES,
            archived=self._binder.archive(),
            choices=choices,
            numbered=numbered,
        )

    def totals(
        self,
        slot: int,
        account: int | None,
        buckets: Sequence[tuple[int, int]],
        skipped: Ints,
        end_offset: int,
        groups: Sequence[GroupKey] = (),
    ) -> SteppedRead[TotalsScan]:
        """Prepare a sum of the events below an offset, by account and bucket.

        Args:
            slot: the metric's slot.
            account: the account, or None for all accounts.
            buckets: sorted and disjoint ranges of time.
            skipped: sorted offsets of events that don't count.
            end_offset: the exclusive upper bound of the offsets.
            groups: if not empty, the scan groups by all of the metric's dimensions, and these groups get the
                first numbers, in this order.
        """
        metric = self._binder.metric(slot)
        scan = TotalsScan(
            self._binder.source,
            metric,
            account=account,
            intervals=[(start, end, number) for number, (start, end) in enumerate(buckets)],
            applied=end_offset,
            group_by=range(len(metric.dimensions)) if groups else (),
            uniques_max=_UNIQUES_MAX,
            rows_max=ROWS_MAX,
            archived=self._binder.archive(),
            rules=self._binder.fold.rules,
            skipped=skipped,
        )
        if groups:
            scan.tables.add_groups(groups)
        return SteppedRead([scan], lambda: scan)
