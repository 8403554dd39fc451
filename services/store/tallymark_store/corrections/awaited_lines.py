"""Finds the corrected events of sealed periods whose adjustment a review makes from the bill's whole line.

A month's line of a daily maximum is an example. The line can be compared once it is closed or sealed: until
then, later events may change what the correction means for it.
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
from tallymark_store.corrections.metrics import Concerned, Held
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.correction_steps import LinesFinal

_REVIEW_NS: Final = DAY_NS  # within which a review follows


def awaited_of(metrics: Concerned, events: Iterable[Held]) -> list[tuple[int, int, int, int]]:
    """Return `Step.awaited`.

    Raises InvalidRequestError where a review would lack the raw events of a line.
    """
    slots = {slot for slot in metrics.slots if spans_periods(metrics.schemas.record(slot).schema)}
    times: dict[tuple[int, int], tuple[int, int]] = {}
    for held in events if slots else ():
        slot, account, time_ns = metrics.owner(held), held.event.account_id, held.event.event_time_ns
        if slot in slots and metrics.is_sealed(slot, account, time_ns):
            first_ns, last_ns = times.get((account, slot), (time_ns, time_ns))
            times[account, slot] = min(first_ns, time_ns), max(last_ns, time_ns)
    for (account, slot), bounds in times.items():
        record = metrics.schemas.record(slot)
        for time_ns in bounds:
            _check_kept(record, _line_at(record, metrics.months_of(account), time_ns), metrics.sealing_ns)
    return [
        (account, metrics.schemas.record(slot).uid, *own) for (account, slot), own in sorted(times.items())
    ]


def _line_at(record: MetricRecord, months: AccountMonths, time_ns: int) -> Period:
    return months.month_at(max(time_ns, 0), partial(month_of, zone=record.zone))


def _check_kept(record: MetricRecord, line: Period, now_ns: int) -> None:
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


def final_lines(fold: Fold, accounts: Iterable[int] | None, sealing_ns: int) -> LinesFinal | None:
    """Return the record for the awaited lines of some accounts, or of all, that are closed or sealed by now."""
    awaited, found = fold.bills.awaited, set()
    for account in awaited if accounts is None else awaited.keys() & accounts:
        months = fold.billings.months_of(account)
        closed = next(fold.bills.closed.periods(account, months), None)
        for one in awaited[account]:
            if (slot := fold.schemas.slot_of_uid(one.uid)) < 0:
                continue
            record = fold.schemas.record(slot)
            end_ns = _line_at(
                record, months, months.open_since(record.schema, record.zone, sealing_ns)
            ).start_ns
            if closed is not None:
                ranges = line_ranges(months, closed, partial(month_of, zone=record.zone), record.zone)
                end_ns = max([end_ns, *(line.end_ns for line in ranges)])
            if one.flag.since_ns < end_ns:
                found.add((account, one.uid, end_ns))
    return LinesFinal(sorted(found)) if found else None
