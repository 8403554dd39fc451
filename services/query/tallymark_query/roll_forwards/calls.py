"""Handles a query node's calls about roll-forwards: reading one, and making it final."""

from __future__ import annotations

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Final, NamedTuple

from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import (
    ErrorCode,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    BillsChanged,
    CreditsFeature,
    CreditsRead,
    DebtRow,
    FeatureRollForward,
    MovementKind,
    MovementRow,
    QueryRollForward,
    RollForwardClosed,
    RollForwardClosing,
    RollForwardPage,
    RollForwardRow,
    RollForwardsEnd,
    RollForwardsStore,
    StoreBills,
)
from tallymark_protocol.periods.account_months import MARGIN_NS
from tallymark_protocol.periods.bill_periods import ZONE_AHEAD_MAX_NS, month_bounds, named_month
from tallymark_protocol.periods.names import PeriodSpec
from tallymark_protocol.permissions import ONLY_NODES
from tallymark_query.bills.dependencies import Surroundings
from tallymark_query.roll_forwards.months import NOTHING, Month, encode_month
from tallymark_query.roll_forwards.reader import Buyer, Page, RollForwardReader
from tallymark_runtime.cluster.late_changes import changed
from tallymark_runtime.server.handlers import Origin, handles

_PAGE_S: Final = 1.0  # after this time a page reads no further; the caller asks again for the rest
_RECORD_BYTES: Final = 256 * 1024  # a soft limit on the roll-forwards in one log record
_CURSOR: Final = re.compile(r"(\d{1,6})\.(\d{1,6})\.(\d{1,18})\.(-1|\d{1,20})")


class _Position(NamedTuple):
    """Where a page begins. A cursor has the number of partitions, and then these fields."""

    partition: int = 0
    uid: int = 0  # as in `CreditsRead`, as is `after`
    after: int = -1

    def following(self, page: Page) -> _Position:
        """Return where the next page begins."""
        feature, after = page.stored.feature, page.stored.after
        if feature is not None and after is not None:
            return _Position(self.partition, feature.uid, after)
        if feature is not None and feature.next_uid is not None:
            return _Position(self.partition, feature.next_uid)
        return _Position(self.partition + 1)


class RollForwardCalls:
    """Answers the calls. The function `metric` returns a metric's record, including its units."""

    def __init__(
        self, around: Surroundings, partition_count: int, metric: Callable[[str], Awaitable[MetricRecord]]
    ) -> None:
        self._around, self._count, self._metric = around, partition_count, metric

    @handles
    async def _answer(self, call: QueryRollForward) -> RollForwardPage:
        reader, position, loop = await self._reader(), self._position(call.cursor), asyncio.get_running_loop()
        until_s, features, is_final = loop.time() + _PAGE_S, list[FeatureRollForward](), True
        month = _month_of(call.month, self._around.clock.now_ns())
        while True:
            joined = reader.joined_in(position.partition)
            read = CreditsRead(month, position.uid, call.feature, position.after, joined, 0, call.by_account)
            page = await reader.page(position.partition, read)
            feature = page.stored.feature
            if feature is None and call.feature is not None and position == _Position():
                message = f"there is no feature {call.feature!r:.80} that metrics draw on"
                raise NotFoundError(message, code=ErrorCode.NOT_FOUND)
            is_final &= month in range(*page.stored.final_months)
            if feature is not None:
                names = await _names(reader, feature, page) if call.by_account else None
                features.append(_roll_forward_of(feature, page, names))
            position = position.following(page)
            is_full = loop.time() > until_s or (call.by_account and page.buyers)
            if is_full or position.partition == self._count:
                return RollForwardPage(month, is_final, features, self._cursor(position))

    @handles
    async def _close(self, call: RollForwardClosing, origin: Origin) -> RollForwardClosed:
        if not origin.connection.may_act_as_node:
            raise NotAllowedError(ONLY_NODES)
        reader, position = await self._reader(), self._position(call.cursor)
        partition, joined = position.partition, reader.joined_in(position.partition)
        read = CreditsRead(call.month, position.uid, None, position.after, joined, call.ended_ns)
        page, is_new = await reader.page(partition, read), False
        for records in _records_of(page.buyers):
            assert page.stored.feature is not None, "buyers are of a feature"
            if not await self._change(partition, RollForwardsStore(page.stored.feature.uid, records)):
                raise UnavailableError("another closing has stored some of the roll-forwards: call again")
            is_new = True
        position = position.following(page)
        if position.partition != partition:
            # No month ends later in any time zone, so further closings of the month have nothing to add.
            ended_ns = min(call.ended_ns, month_bounds(call.month).end_ns + MARGIN_NS)
            await self._change(partition, RollForwardsEnd(call.month, ended_ns))
        return RollForwardClosed(is_new, self._cursor(position))

    async def _change(self, partition: int, call: RollForwardsStore | RollForwardsEnd) -> bool:
        return (await self._around.asking.ask(partition, StoreBills(partition, call), BillsChanged)).is_new

    async def _reader(self) -> RollForwardReader:
        joins = await self._around.joins_with_credits()
        return RollForwardReader(self._around.asking, self._count, joins, self._decimals)

    async def _decimals(self, feature: CreditsFeature) -> int | None:
        if feature.is_deleted:
            return await self._around.former_decimals(feature.uid)
        try:
            return (await self._metric(grants_metric(feature.code))).schema.decimals or 0
        except NotFoundError:
            raise UnavailableError("a feature was deleted while its credits were read: call again") from None

    def _position(self, cursor: str) -> _Position:
        if not cursor:
            return _Position()
        match = _CURSOR.fullmatch(cursor)
        if match is None or int(match[2]) >= int(match[1]) or int(match[4]) > limits.ACCOUNT_ID_MAX:
            raise InvalidRequestError(f"{cursor!r:.80} is not a cursor of a roll-forward")
        if int(match[1]) != self._count:
            raise changed("the accounts", "were moved")
        return _Position(*map(int, match.groups()[1:]))

    def _cursor(self, position: _Position) -> str:
        return ".".join(map(str, (self._count, *position))) if position.partition < self._count else ""


def _month_of(period: PeriodSpec, now_ns: int) -> int:
    """Return the month that a period names. All features must get the same one, so UTC says which is last."""
    if (month := named_month(period, now_ns)) is None:
        raise InvalidRequestError("a roll-forward needs a calendar month, such as 2026-11 or last-month")
    if month_bounds(month).start_ns - ZONE_AHEAD_MAX_NS > now_ns:
        raise InvalidRequestError("this month hasn't begun")
    return month


def _records_of(buyers: list[Buyer]) -> Iterator[list[tuple[int, int, bytes]]]:
    """Yield the roll-forwards of each log record. An account's months are stored in rising order."""
    records, size = list[tuple[int, int, bytes]](), 0
    for stored, months in buyers:
        for month, found in months.items():
            if found != NOTHING:
                records.append((stored.account_id, month, encode_month(found)))
                size += len(records[-1][2])
            if size > _RECORD_BYTES:
                yield records
                records, size = [], 0
    if records:
        yield records


async def _names(reader: RollForwardReader, feature: CreditsFeature, page: Page) -> dict[int, str]:
    """Return the names of a page's buyers, and of the accounts that have their credits."""
    month, names = page.stored.month, {one.stored.account_id: one.stored.account for one in page.buyers}
    holders = {holder for one in page.buyers for holder, _ in _openings(one.months[month])}
    others = {holder: (month + 1, list[str]()) for holder in holders - names.keys()}
    found = await reader.accounts(feature, month, others, has_texts=True)
    return names | {one.account_id: one.account for one in found}


def _openings(month: Month) -> Counter[tuple[int, str]]:
    """Return the balances at a month's start, by holder and currency."""
    found = Counter({(holder, currency): total for holder, currency, total in month.balances or ()})
    for one in month.movements:
        found[one.key.holder, one.key.currency] -= one.amount
    return found


def _roll_forward_of(
    feature: CreditsFeature, page: Page, names: Mapping[int, str] | None
) -> FeatureRollForward:
    """Return a page's rows: by account if there are `names`, and else added up."""
    months = [(one.stored, one.months[page.stored.month]) for one in page.buyers]
    unknown = next((month.unknown for _, month in months if month.unknown), "")
    # The key of a row has its buyer, its holder and its currency.
    openings = Counter[tuple[int | None, int | None, str]]()
    movements = defaultdict[object, Counter[tuple[int, int, MovementKind, int, tuple[str, str, bool]]]](
        Counter
    )
    debts = defaultdict[int | None, list[int]](lambda: [0, 0])
    for stored, month in () if unknown else months:
        buyer = None if names is None else stored.account_id
        for (holder, currency), total in _openings(month).items():
            openings[buyer, None if buyer is None else holder, currency] += total
        for key, at, amount, time_ns in month.movements:
            if buyer is None:
                movements[None, None, key.currency][at, 0, key.kind, 0, ("", "", False)] += amount
            else:
                texts = *stored.texts.get(key.grant, ("", "")), key.is_by_hand
                movements[buyer, key.holder, key.currency][at, key.grant, key.kind, time_ns, texts] += amount
        if month.debt or month.written_off:
            debts[buyer][0] += month.debt
            debts[buyer][1] += month.written_off
    rows = []
    for (buyer, account, currency), opening in openings.items():
        changes = [
            MovementRow(kind, at, int128.to_bytes(amount), time_ns, *texts)
            for (at, _, kind, time_ns, texts), amount in movements[buyer, account, currency].items()
            if amount
        ]
        origin = None if buyer == account else buyer
        whose = account, _name(names, account), origin, _name(names, origin)
        rows.append(RollForwardRow(currency, int128.to_bytes(opening), changes, *whose))
    return FeatureRollForward(
        feature.uid,
        feature.code,
        feature.unit,
        page.decimals,
        feature.start_ns,
        feature.end_ns,
        page.stored.month in range(*page.stored.final_months),
        unknown,
        rows,
        [
            DebtRow(int128.to_bytes(debt), int128.to_bytes(written_off), account, _name(names, account))
            for account, (debt, written_off) in debts.items()
        ],
    )


def _name(names: Mapping[int, str] | None, account: int | None) -> str:
    return "" if names is None or account is None else names.get(account, "")
