"""Queues overage and alerts until the leader writes them to the log.

A record that causes overage or an alert leaves **postings** in the ledger of every replica. The leader stores
them in the next record as events of the feature's metrics, and that record's chunk states up to which number
they are posted. A new leader stores any remaining postings. Each posting therefore becomes exactly one event,
despite failures.

Overage that the account hasn't agreed to pay for is **withheld**. Its posting becomes a second event, of the
feature's alerts metric, whose other events have the value 0 (ADR 48).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import numpy as np

from tallymark_core.layouts import LedgerCounters
from tallymark_protocol.chunks import layout as lay
from tallymark_protocol.chunks.payload import payload_of_chunk
from tallymark_protocol.chunks.sections import assemble, property_set, seal
from tallymark_protocol.periods.boundaries import Period
from tallymark_store.ledger.storage.tables import Row, Rows, Tables

PRODUCER: Final = int.from_bytes(
    b"postings", "little"
)  # of the chunks; a chunk's sequence is the number behind its last posting
OVERAGE, PERCENT, BELOW, CAP, PACE = range(5)  # the kinds of postings, as in the core
_WITHHELD: Final = 5  # the kind of a row that `event_rows` adds
_MARK_NAMES: Final = {BELOW: "below", PACE: "runs_out_ns"}  # of the properties with a posting's value


class PendingEvents:
    """Says which postings of a ledger's tables are in the log.

    Postings are numbered from the partition's first one on.

    Attributes:
        posted: the number of the first posting that isn't in the log.
    """

    def __init__(self, tables: Tables, posted: int = 0) -> None:
        self.posted = posted
        self._tables = tables
        self._first = posted  # the number of the first posting in the tables
        self._before: deque[tuple[int, int]] = (
            deque()
        )  # the offsets of uncommitted records, each with `posted` before it

    def __bool__(self) -> bool:
        """Say whether some posting isn't in the log."""
        return self._tables.counters.item(LedgerCounters.PENDING_EVENTS) > self.posted - self._first

    @property
    def waiting(self) -> Rows:
        """The postings that aren't in the log."""
        return self._tables.pending_events[self.posted - self._first :]

    def note_posted(self, offset: int, end: int) -> None:
        """Note that the record at an offset has the postings below a number."""
        self._before.append((offset, self.posted))
        self.posted = min(max(end, self.posted), self.posted + len(self.waiting))

    def _posted_below(self, offset: int) -> int:
        return next((posted for at, posted in self._before if at >= offset), self.posted)

    def commit(self, end_offset: int) -> None:
        """Forget the postings in the records below an offset, which are committed."""
        if not self._before or self._before[0][0] >= end_offset:
            return
        first = self._posted_below(end_offset)
        if self._tables.drop_settled(LedgerCounters.PENDING_EVENTS, first - self._first):
            self._first = first
        while self._before and self._before[0][0] < end_offset:
            self._before.popleft()

    def roll_back(self, applied: int) -> None:
        """Take back that records from an offset on have postings."""
        while self._before and self._before[-1][0] >= applied:
            _, self.posted = self._before.pop()

    def earlier(self, applied: int) -> tuple[int, Rows]:
        """Return `posted`, and a copy of `waiting`, as of the folded offset."""
        posted = self._posted_below(applied)
        rows = self._tables.pending_events[posted - self._first :]
        return posted, rows[rows["offset"] < applied]


def event_rows(pending_events: Rows) -> Rows:
    """Return a row for each event that some postings become."""
    is_overage = pending_events["kind"] == OVERAGE
    withheld = pending_events[is_overage & (pending_events["used"] != 0)]
    if not len(withheld):
        return pending_events
    withheld["kind"], withheld["value"] = _WITHHELD, withheld["used"]
    return np.concatenate([pending_events[~is_overage | (pending_events["value"] != 0)], withheld])


def metric_keys(rows: Rows) -> Rows:
    """Return for each of some `event_rows` twice the place of its feature, plus 1 for an event of the alerts metric."""
    keys: Rows = 2 * rows["feature"].astype(np.int64) + (rows["kind"] != OVERAGE)
    return keys


def payload_of(
    rows: Rows, codes: Mapping[int, str], end: int, now_ns: int, month_of: Callable[[int, int, int], Period]
) -> bytes:
    """Return the payload that stores postings as events.

    Args:
        rows: the `event_rows` of the postings.
        codes: of their metrics, by `metric_keys`.
        end: the number behind the last posting.
        now_ns: the append time.
        month_of: returns the month of an account, a feature's place and an instant: the period of an alert
            where no grant recurs.
    """
    keys = sorted(codes)
    has_amount = (rows["kind"] == OVERAGE) | (rows["kind"] == _WITHHELD)
    alerts = np.flatnonzero(~has_amount)
    sets: dict[bytes, int] = {}
    numbers = np.zeros(len(rows), "<u4")
    for at in alerts.tolist():
        numbers[at] = sets.setdefault(property_set(_properties_of(rows[at], month_of)), len(sets) + 1)
    columns = (
        _plain(rows["account"]),
        _plain(np.searchsorted(keys, metric_keys(rows)).astype("<u2")),
        _plain(np.where(has_amount, rows["value"], 0)),
        _plain(rows["time"]),
        (lay.ABSENT, b""),
        _plain(numbers) if sets else (lay.ABSENT, b""),
    )
    body = assemble(range(len(rows)), [codes[key].encode() for key in keys], list(sets), columns, None, None)
    return payload_of_chunk(seal(body, producer_id=PRODUCER, sequence=end, first_sent_ns=now_ns))


def _plain(column: Rows) -> tuple[int, bytes]:
    return lay.PLAIN, column.tobytes()


def _properties_of(alert: Row, month_of: Callable[[int, int, int], Period]) -> Sequence[tuple[str, str]]:
    """Return the properties of an alert's event, from which the core makes the alert record."""
    period = Period(int(alert["start_ns"]), int(alert["end_ns"]))
    if not period.end_ns:
        period = month_of(int(alert["account"]), int(alert["feature"]), int(alert["time"]))
    numbers = {name: alert[name] for name in ("used", "included", "left")}
    numbers |= {_MARK_NAMES.get(int(alert["kind"]), "percent"): alert["value"]}
    if alert["kind"] == CAP:  # `left` has the number of the alert's label
        numbers["cap"] = numbers.pop("left")
    numbers |= {"from_ns": max(period.start_ns, 0), "to_ns": period.end_ns}
    return [(name, str(number)) for name, number in numbers.items()]
