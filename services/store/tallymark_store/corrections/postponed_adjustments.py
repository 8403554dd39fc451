"""Finds the corrections of sealed periods whose adjustment must wait until their bill line is final.

Some bill lines span several billing periods, such as the monthly line of a daily maximum. Until such a line
is closed or sealed, later events may still change the correction's effect on it. A review of the bill
therefore creates the adjustment afterwards, from the whole line.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.periods.account_months import AccountMonths
from tallymark_protocol.periods.bill_periods import line_ranges
from tallymark_protocol.periods.boundaries import DAY_NS, Period, month_of
from tallymark_protocol.totals.bill_lines import spans_periods
from tallymark_store.corrections.metrics import AffectedMetrics, SlotEvent
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.correction_steps import LinesFinal

_REVIEW_NS: Final = DAY_NS  # the longest delay until a review runs


def postponed_lines(metrics: AffectedMetrics, events: Iterable[SlotEvent]) -> list[tuple[int, int, int, int]]:
    """Return the lines whose adjustments must be postponed, as rows of `Step.awaited`.

    Raises InvalidRequestError if a line's raw events would be deleted before the review reads them.
    """
    slots = {slot for slot in metrics.slots if spans_periods(metrics.schemas.record(slot).schema)}
    times: dict[tuple[int, int], tuple[int, int]] = {}
    for item in events if slots else ():
        slot, account, time_ns = metrics.owner_slot(item), item.event.account_id, item.event.event_time_ns
        if slot in slots and metrics.is_sealed(slot, account, time_ns):
            first_ns, last_ns = times.get((account, slot), (time_ns, time_ns))
            times[account, slot] = min(first_ns, time_ns), max(last_ns, time_ns)
    for (account, slot), bounds in times.items():
        record = metrics.schemas.record(slot)
        for time_ns in bounds:
            _check_raw_events_kept(
                record, _bill_line_at(record, metrics.months_of(account), time_ns), metrics.sealing_ns
            )
    return [
        (account, metrics.schemas.record(slot).uid, *own) for (account, slot), own in sorted(times.items())
    ]


def _bill_line_at(record: MetricRecord, months: AccountMonths, time_ns: int) -> Period:
    return months.month_at(max(time_ns, 0), partial(month_of, zone=record.zone))


def _check_raw_events_kept(record: MetricRecord, line: Period, now_ns: int) -> None:
    schema = record.schema
    sealed_ns = max(line.end_ns + DAY_NS + int(schema.grace_seconds or 0) * 10**9, now_ns)
    if (
        schema.retain_raw_days is not None
        and line.start_ns + schema.retain_raw_days * DAY_NS < sealed_ns + _REVIEW_NS
    ):
        raise InvalidRequestError(
            f"a correction of a sealed period of {schema.code!r} adjusts the month's "
            f"{schema.aggregation.name}, which "
            f"needs the raw events of the whole month, and these are kept for only {schema.retain_raw_days} "
            "days. "
            "Put the difference on the invoice; a longer `retain_raw_days` helps from now on"
        )


def final_lines_record(fold: Fold, accounts: Iterable[int] | None, sealing_ns: int) -> LinesFinal | None:
    """Return the log record that reports which lines with postponed adjustments are now closed or sealed.

    `accounts` limits the search; None means all accounts. Returns None if there is no such line.
    """
    awaited, found = fold.bills.awaited, set()
    for account in awaited if accounts is None else awaited.keys() & accounts:
        months = fold.billings.months_of(account)
        closed = next(fold.bills.closed.periods(account, months), None)
        for one in awaited[account]:
            if (slot := fold.schemas.slot_of_uid(one.uid)) < 0:
                continue
            record = fold.schemas.record(slot)
            end_ns = _bill_line_at(
                record, months, months.open_since(record.schema, record.zone, sealing_ns)
            ).start_ns
            if closed is not None:
                ranges = line_ranges(months, closed, partial(month_of, zone=record.zone), record.zone)
                end_ns = max([end_ns, *(line.end_ns for line in ranges)])
            if one.flag.since_ns < end_ns:
                found.add((account, one.uid, end_ns))
    return LinesFinal(sorted(found)) if found else None
