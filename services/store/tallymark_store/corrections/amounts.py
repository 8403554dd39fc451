"""Computes the totals of a time-weighted metric with and without a correction.

The difference between the two totals comes from the raw events of the affected billing periods. If the
metric's amounts carry over, every later period up to the current one changes too, and each total also depends
on earlier periods. Those totals are therefore read by a normal query, and the difference is added.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from tallymark_core.layouts import ScanRow
from tallymark_framing.turns import Turns, listed
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.arithmetic.quotients import held_of
from tallymark_protocol.definitions.join_spans import clipped
from tallymark_protocol.messages import Row, Stats, StoreTotals
from tallymark_protocol.periods.timelines import (
    ALWAYS,
    NO_CHANGES,
    NO_TOTAL,
    Changes,
    Timeline,
    Total,
    plus,
    with_change,
)
from tallymark_store.corrections.event_reader import EventReader, scan_rows_of_accounts
from tallymark_store.corrections.plans import CorrectionPlan, Overlay
from tallymark_store.fold.billing.correction_steps import Ints
from tallymark_store.fold.metrics.schemas import SlotPart
from tallymark_store.fold.reads.cell_stats import moment_of
from tallymark_store.queries.time_weighted_totals import stats_of_total

Bounds = tuple[int, int]
Key = tuple[int, Bounds]  # an account and a billing period
_PERIODS_PER_READ: Final = 500  # for an account with many periods


async def amounts_before_and_after(
    reader: EventReader, slot: int, keys: list[Key], plan: CorrectionPlan
) -> tuple[dict[Key, Stats], dict[Key, Stats]]:
    """Return the totals that a correction plan changes: first without the plan, then with it.

    `keys` are the accounts and billing periods of the plan's events.
    """
    schemas, now_ns = reader.metrics.schemas, reader.now_ns
    record, touched = schemas.record(slot), sorted({period for _, period in keys})
    periods, months = touched, reader.metrics.months_of(keys[0][0])  # the same for all accounts in `keys`
    period_of = partial(reader.metrics.period_of, slot, keys[0][0])
    parts = schemas.parts_for_account(slot, months)
    if record.schema.carries_over:
        periods, turns = touched[:1], Turns()
        while periods[-1][1] <= max(now_ns, touched[-1][0]):
            periods.append(period_of(periods[-1][1]))
            await turns.step()
    cuts = [bound for _, part in parts for bound in part.spans]
    counting = _TimelineCounter(
        reader,
        slot,
        Timeline(record.schema, record.zone, periods, now_ns, cuts=cuts, months=months),
        periods,
        parts,
    )
    accounts = sorted({account for account, _ in keys})
    before, after = [await counting.totals(accounts, touched, one) for one in (plan.before, plan.after)]
    changed = [key for key in sorted({*before, *after}) if before.get(key) != after.get(key)]
    whole = before
    if record.schema.carries_over:
        whole = await _queried_totals(reader, record.schema.code, changed, now_ns)

    def results() -> tuple[dict[Key, Stats], dict[Key, Stats]]:
        old, new = {}, {}
        for key in changed:
            total = whole.get(key, NO_TOTAL)
            difference = plus(after.get(key, NO_TOTAL), before.get(key, NO_TOTAL), -1)
            old[key], new[key] = stats_of_total(total), stats_of_total(plus(total, difference))
        return old, new

    found: tuple[dict[Key, Stats], dict[Key, Stats]] = await reader.offload(results)
    return found


async def unsealed_amounts(
    reader: EventReader, slot: int, call: StoreTotals, stored: list[Row], overlay: Overlay
) -> list[Row]:
    """Return the rows of a one-account query, updated by the corrections of sealed periods.

    A metric whose amounts carry over can't be corrected in sealed periods, so its rows stay unchanged.
    """
    account, schemas = call.account_id or 0, reader.metrics.schemas
    record, months = schemas.record(slot), reader.metrics.months_of(account)
    if record.schema.carries_over:
        return stored
    asked = list(ALWAYS) if call.spans is None else call.spans
    ranges = list(zip(asked[::2], asked[1::2], strict=True))
    parts = [
        SlotPart(
            own,
            msgspec.structs.replace(
                part, spans=[bound for one in clipped(ranges, part.spans)[0] for bound in one]
            ),
        )
        for own, part in schemas.parts_for_account(slot, months)
    ]
    cuts = [*asked, *(bound for _, part in parts for bound in part.spans)]
    timeline = Timeline(record.schema, record.zone, call.buckets, reader.now_ns, cuts=cuts, months=months)
    counting = _TimelineCounter(reader, slot, timeline, call.buckets, parts, asked)
    touched = [reader.metrics.period_of(slot, account, max(start, 0)) for start, _ in timeline.pieces]
    as_stored = Overlay(reader.partition.fold.corrections.excluded, [])
    before, after = [await counting.totals([account], touched, one) for one in (as_stored, overlay)]
    known = {row.bucket: _row_total(row) for row in stored}
    found = []
    for number, bucket in enumerate(call.buckets):
        difference = plus(after.get((account, bucket), NO_TOTAL), before.get((account, bucket), NO_TOTAL), -1)
        found.append(Row(stats_of_total(plus(known.get(number, NO_TOTAL), difference)), number))
    return found


class _TimelineCounter:
    """Computes the totals of a time-weighted metric in a `Timeline`'s periods, by scanning raw events."""

    def __init__(
        self,
        reader: EventReader,
        slot: int,
        timeline: Timeline,
        periods: list[Bounds],
        parts: Sequence[SlotPart],
        spans: Sequence[int] = ALWAYS,
    ) -> None:
        self._spans = list(spans)  # the time ranges in which the metric's own events count
        self._parts = parts
        self._reader = reader
        self._slot = slot
        self._timeline = timeline
        self._periods = periods

    async def totals(self, accounts: list[int], touched: list[Bounds], overlay: Overlay) -> dict[Key, Total]:
        """Return the accounts' totals, counting only the events whose time is in the `touched` periods."""
        reader, timeline = self._reader, self._timeline
        periods = await listed(
            reader.metrics.period_of(self._slot, accounts[0], start) for start, _ in timeline.pieces
        )
        wanted = set(touched)
        numbers = [number for number, period in enumerate(periods) if period in wanted]
        pieces = [timeline.pieces[number] for number in numbers]
        only = accounts[0] if len(accounts) == 1 else None
        found: dict[Key, Total] = {}

        def consume(slot: int, rows: Ints, spans: list[int], sign: int) -> None:
            changes: defaultdict[int, dict[int, Changes]] = defaultdict(dict)
            for row in scan_rows_of_accounts(rows, accounts, only):
                changes[row[ScanRow.ACCOUNT]][numbers[row[ScanRow.BUCKET]]] = Changes(
                    row[ScanRow.COUNT],
                    int128.from_words(row[ScanRow.LO], row[ScanRow.HI]),
                    moment_of(*row[ScanRow.MOMENT : ScanRow.LAST_TIME]),
                )
            for _, own, account, time_ns, _, value in overlay.values:
                if own == slot and (piece := timeline.piece_of(time_ns)) >= 0:
                    by_piece = changes[account & limits.ACCOUNT_ID_MAX]
                    by_piece[piece] = with_change(by_piece.get(piece, NO_CHANGES), value, time_ns)
            for account, by_piece in changes.items():
                for bucket, total in timeline.totals(by_piece, spans):
                    key = account, self._periods[bucket]
                    found[key] = plus(found.get(key, NO_TOTAL), total, sign)

        for slot, part in [(self._slot, None), *self._parts]:
            scan = await reader.run(
                partial(reader.raw.totals, slot, only, pieces, overlay.skipped, reader.end)
            )
            spans, sign = (self._spans, 1) if part is None else (part.spans, -1 if part.subtracts else 1)
            await reader.offload(consume, slot, scan.rows, spans, sign)
        return found


async def _queried_totals(reader: EventReader, code: str, keys: list[Key], now_ns: int) -> dict[Key, Total]:
    """Query the current totals of the given accounts and periods. The result may have further pairs."""
    accounts, number = {account for account, _ in keys}, reader.partition.partition
    periods, turns, found = sorted({period for _, period in keys}), Turns(), dict[Key, Total]()
    if len(accounts) == 1:
        for first in range(0, len(periods), _PERIODS_PER_READ):
            some = periods[first : first + _PERIODS_PER_READ]
            answer = await reader.totals(StoreTotals(number, code, min(accounts), some), now_ns)
            found |= {(min(accounts), some[row.bucket]): _row_total(row) for row in answer.rows}
            await turns.step()
        return found
    for period in periods:
        await turns.step()
        after = min(accounts) - 1
        while after < max(accounts):
            page = StoreTotals(number, code, None, [period], top=limits.QUERY_ROWS_MAX, after=after)
            rows = (await reader.totals(page, now_ns)).rows
            found |= {(row.account_id, period): _row_total(row) for row in rows if row.account_id in accounts}
            after = rows[-1].account_id if rows else max(accounts)
    return found


def _row_total(row: Row) -> Total:
    return Total(row.stats.count, int128.from_bytes(row.stats.sum), held_of(row.stats.held))
