"""Finds the adjustments that senders have settled and not reported, and reopens them (ADR 82).

Release 0.2.0 and earlier settled an adjustment as soon as its metric had a sender. Somebody may have invoiced
such an adjustment by hand, so only a person reopens it. The report log decides, also for a deleted sender.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from tallymark import AsyncClient, internal
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.aggregations import aggregation_of
from tallymark_protocol.definitions.senders import CARRIED, REPORT_END, REPORT_UNSENT, ledger_code
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    AdjustmentLine,
    AdjustmentsRestate,
    BillsChanged,
    FinalLines,
    FinalLinesGet,
    FinalTotal,
    UnsentList,
    UnsentReopen,
)
from tallymark_protocol.model import AggType
from tallymark_protocol.periods.boundaries import HOUR_NS
from tallymark_protocol.periods.instants import SECOND_NS, Period, to_ns
from tallymark_protocol.rules.carriers import BY_SENDER, divided, payable_of, sender_of, sums_by_sign, within

_CALL_S: Final = 30.0
_HOUR_NS_MAX: Final = 2 * HOUR_NS  # a change of clocks can lengthen an hour


class _Report(NamedTuple):
    """A report that its endpoint has, or may have."""

    hour: Period
    amount: int
    stored_ns: int


class Unsent(NamedTuple):
    """An adjustment as it is stored, the part that its sender hasn't reported, and the rest."""

    whole: AdjustmentLine
    part: AdjustmentLine
    rest: AdjustmentLine | None = None


async def find_unsent(client: AsyncClient, call: UnsentList) -> list[Unsent]:
    """Return a metric's unsent adjustments, oldest first. Raises TallymarkError."""
    groups = defaultdict[tuple[str, int, int], list[AdjustmentLine]](list)  # by sender, account and line
    found: list[Unsent] = []
    for one in await internal.adjustment_lines(
        client.adjustments, call.metric_code, call.account_id, _CALL_S
    ):
        if one.settlement is not None and one.settlement.way == BY_SENDER:
            groups[sender_of(one), one.change.account_id, one.change.end_ns].append(one)
        elif sender_of(one) and await _lacks_report(client, one):
            found.append(Unsent(one, one))
    starts = (
        {one.id: to_ns(one.start) for one in await client.senders.list(timeout=_CALL_S)} if groups else {}
    )
    for (sender_id, *_), claims in groups.items():
        for line in await _line_of(client, call.metric_code, claims[0]):
            reports = await _reports_of(client, sender_id, line)
            if reports is not None:
                has_all_hours = starts.get(sender_id, line.end_ns) <= line.start_ns
                found += _unsent_of(line, claims, reports, has_all_hours=has_all_hours)
    return sorted(found, key=lambda one: one.whole.created_ns)


async def reopen(client: AsyncClient, call: UnsentReopen) -> list[AdjustmentLine]:
    """Reopen unsent adjustments, and return them. Those of `call.ids` that are open already are returned too.

    Raises:
        NotFoundError: an adjustment of `call.ids` is neither unsent nor open. Nothing has changed then.
    """
    found, done = await find_unsent(client, call), list[AdjustmentLine]()
    if call.ids is not None:
        lines = await internal.adjustment_lines(
            client.adjustments, call.metric_code, call.account_id, _CALL_S
        )
        done = [one for one in lines if one.settlement is None and one.id in call.ids]
        found = [one for one in found if one.whole.id in call.ids]
        for name in set(call.ids).difference(one.id for one in (*done, *(one.whole for one in found))):
            raise NotFoundError(
                f"{call.metric_code!r} has no unsent adjustment {name!r:.80}: only an adjustment that a "
                "sender has settled and not reported can be reopened"
            )
    for whole, part, rest in found:
        parts = [replace(part, settlement=None, settled_ns=0, is_claim=None), *filter(None, [rest])]
        restating = AdjustmentsRestate(whole.change.account_id, [whole], parts)
        changed: BillsChanged = await internal.query(client, restating, BillsChanged, _CALL_S)
        if changed.refused:
            raise UnavailableError(f"the adjustment {whole.id} has changed meanwhile: call again")
        done.append(parts[0])
    return done


def _unsent_of(
    line: FinalTotal, claims: list[AdjustmentLine], reports: list[_Report], *, has_all_hours: bool
) -> Iterator[Unsent]:
    """Yield what a line's reports lack of one sender's claims. `has_all_hours`: it began before the line."""
    if not reports:
        yield from (Unsent(one, one) for one in claims)
        return
    unit = 10 ** aggregation_of(AggType(line.source.agg_type)).more_decimals
    claimed = sum(
        payable_of(one) for one in line.adjustments if one.settlement and one.settlement.way == BY_SENDER
    )
    # The first figure also has usage of the closed line that was never reported. The second is too small if
    # such usage was reported after the closing.
    owed = int128.from_bytes(line.payable) + claimed - sum(one.amount for one in reports) * unit
    missing = claimed - sum(one.amount for one in reports if one.stored_ns > line.closed_ns) * unit
    if min(abs(owed), abs(missing)) < 2 * unit - 1:  # reports are whole numbers
        return
    left = within(owed if has_all_hours else missing, *sums_by_sign([*map(payable_of, claims)]))
    exact = [one for one in claims if payable_of(one) == left]
    for one in exact[-1:] or reversed(claims):
        amount = within(left, payable_of(one))
        left -= amount
        if amount and amount == payable_of(one):
            yield Unsent(one, one)
        elif amount:
            sent, unsent = divided(one, payable_of(one) - amount)
            assert unsent is not None, "a part of the payable amount is left"
            yield Unsent(one, unsent, sent)


async def _line_of(client: AsyncClient, code: str, one: AdjustmentLine) -> list[FinalTotal]:
    """Return the line of an adjustment; nothing if retention has deleted it."""
    change = one.change
    call = FinalLinesGet(code, change.account_id, change.start_ns, change.end_ns)
    try:
        found: FinalLines = await internal.query(client, call, FinalLines, _CALL_S)
    except InvalidRequestError as error:
        if error.code != ErrorCode.EVENTS_DROPPED:
            raise
        return []
    if found.is_changing:
        raise UnavailableError("closed bills are getting adjustments: call again")
    return [line for line in found.lines if any(other.id == one.id for other in line.adjustments)]


async def _reports_of(client: AsyncClient, sender_id: str, line: FinalTotal) -> list[_Report] | None:
    found = []
    for one in line.ranges:
        reports = await _reports(client, sender_id, one.account_id, Period(one.start_ns, one.end_ns))
        if reports is None:
            return None
        found += [report for report in reports if one.start_ns < report.hour.end_ns <= one.end_ns]
    return found


async def _lacks_report(client: AsyncClient, one: AdjustmentLine) -> bool:
    """Return whether a sender of adjustments has no report of the hour in which it has settled one."""
    if one.is_claim and one.settled_ns > internal.server_ns(client) - _HOUR_NS_MAX:
        return False  # that hour's report may be yet to come
    span = Period(one.settled_ns, one.settled_ns + 1)
    reports = await _reports(client, sender_of(one), one.change.account_id, span)
    return reports is not None and not any(
        hour.start_ns <= one.settled_ns < hour.end_ns for hour, *_ in reports
    )


async def _reports(client: AsyncClient, sender_id: str, account: int, span: Period) -> list[_Report] | None:
    """Return at least the reports of a span's hours; None if the report log is deleted, or erased."""
    code, span = ledger_code(sender_id), Period(max(span.start_ns - _HOUR_NS_MAX, 0), span.end_ns)
    try:
        count = (await client.query(account, code, span, alone=True, timeout=_CALL_S)).value.count
        events = client.list_events(account, span.start_ns, span.end_ns, metric_code=code, timeout=_CALL_S)
        entries = [one async for one in events]
    except TallymarkError as error:
        if error.code not in {ErrorCode.UNKNOWN_METRIC, ErrorCode.EVENTS_DROPPED}:
            raise
        return None
    if len(entries) < count:
        return None
    # The entries of a report have ids that begin alike. They add up to 0 if it was withdrawn or rejected.
    amounts = Counter[str]()
    for one in entries:
        amounts["/".join(str(one.id).split("/")[:2])] += int(one.value)
    return [
        _Report(
            Period(one.timestamp_ns, int(one.properties[REPORT_END]) * SECOND_NS),
            int(one.value),
            one.stored_at_ns,
        )
        for one in entries
        if amounts[str(one.id)] and not one.properties.get(REPORT_UNSENT, "").startswith(CARRIED)
    ]
