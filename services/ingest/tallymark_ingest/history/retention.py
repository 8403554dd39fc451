"""Moves the horizons of retention for the whole cluster, and says what holds them back (ADR 52).

A bill may have the usage of accounts in other partitions, so no leader can decide alone. Horizons move in two
steps, a day apart: the announcement seals the old months, and the deletion follows once nothing needs them.
Every gateway does this each hour. A repeated step changes nothing.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Callable, Iterator
from functools import reduce
from typing import Final, NamedTuple

from tallymark import AsyncClient, internal
from tallymark.connections.calls import some_at_once
from tallymark_ingest.accounts.names import Ask
from tallymark_ingest.cluster.node_releases import ALL_ROLES, OlderReleaseError, check_nodes
from tallymark_ingest.history.loads import LoadAdmin
from tallymark_protocol import limits
from tallymark_protocol.definitions.loads import LoadState
from tallymark_protocol.definitions.senders import reported_metric
from tallymark_protocol.errors import ErrorCode, TallymarkError
from tallymark_protocol.messages import (
    BillsPage,
    BillsReview,
    CorrectRequest,
    Hold,
    HorizonsGet,
    HorizonsSet,
    LoadsCheck,
    LoadsRequest,
    OperationRequest,
    PartitionRetention,
    QueryBills,
    RetentionGet,
    RetentionInfo,
    SenderInfo,
    SenderList,
    SendersResult,
    Settlement,
    StoreRetention,
)
from tallymark_protocol.periods.account_months import MARGIN_NS
from tallymark_protocol.periods.bill_periods import month_bounds, month_name, month_number, month_spec
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.horizons import NO_HORIZONS, Horizons
from tallymark_protocol.periods.instants import SECOND_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.permissions import EVERYTHING
from tallymark_protocol.rules.retention import Retention, due_horizons, horizons_by_age, longest
from tallymark_runtime.auth.delegation import on_behalf_of
from tallymark_runtime.catalogs.operations import OperationCatalog
from tallymark_runtime.cluster.records import SENDERS, Node, decode_value, node_key
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

_STEP_S: Final = 3_600  # between two steps
_CALL_S: Final = 120.0


class _Survey(NamedTuple):
    """How retention stands in all partitions."""

    partitions: list[PartitionRetention]
    stores: dict[str, Retention]  # the settings of those that are up
    now_ns: int  # by the slowest clock

    @property
    def retention(self) -> Retention:
        """The settings that hold."""
        return longest(self.stores.values())

    @property
    def horizons(self) -> Horizons:
        """Those that are in force in every partition."""
        return reduce(Horizons.earlier, (one.horizons for one in self.partitions))

    @property
    def latest_horizons(self) -> Horizons:
        """The latest ones that are in force in some partition. Reads of earlier time are refused."""
        return reduce(Horizons.later, (one.horizons for one in self.partitions))

    @property
    def announced(self) -> Horizons:
        """The latest ones that a partition has announced."""
        return reduce(Horizons.later, (one.announced for one in self.partitions))

    @property
    def due_ns(self) -> int:
        """When the announced horizons may come into force."""
        return max(one.due_ns for one in self.partitions)

    @property
    def first_ns(self) -> int:
        """An instant before which no bill that is kept has anything."""
        return min(one.first_ns for one in self.partitions)

    @property
    def closed(self) -> set[int]:
        """The months that are closed in every partition."""
        return set.intersection(*(set(one.closed) for one in self.partitions))

    @property
    def used(self) -> set[int]:
        """The months in which some partition has events."""
        return {month for one in self.partitions for month in one.used}

    def allowed(self, held_ns: int = TIME_END_NS) -> Horizons:
        """Return the latest horizons that delete something, and seal nothing from an instant on."""
        due = due_horizons(self.retention, self.closed & self.used, self.now_ns, held_ns)
        is_idle = self.horizons == NO_HORIZONS and due.daily_start_ns <= self.first_ns
        return NO_HORIZONS if is_idle else due.later(self.horizons)

    @property
    def pending(self) -> Horizons:
        """The announced horizons, as far as the settings still allow them."""
        return self.announced.earlier(self.allowed())


class RetentionKeeper:
    """Advances the horizons. Call `start` first, and `close` at the end. Methods raise TallymarkError.

    Args:
        coordinator: has the stores' settings.
        clock: the time.
        partition_count: of the cluster.
        ask_leader: asks a partition's leader.
        connected: returns a client of this cluster.
        operations: lists the unfinished operations.
        loads: administers the metrics' loads.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        partition_count: int,
        ask_leader: Ask,
        connected: Callable[[], Awaitable[AsyncClient]],
        operations: OperationCatalog,
        loads: LoadAdmin,
    ) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._partitions = range(partition_count)
        self._ask_leader = ask_leader
        self._connected = connected
        self._operations = operations
        self._loads = loads
        self._may_have_announced = True  # whether an announcement may need to be withdrawn
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to make a step each hour."""
        self._task = asyncio.get_running_loop().create_task(self._run(), context=contextvars.Context())

    async def close(self) -> None:
        """Stop."""
        await stop_tasks(self._task)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(_STEP_S)
            try:
                await self.step()
            except TallymarkError as error:
                _log.warning("retention can't go on at present: %s", error.message)

    # ------------------------------------------------------------ moving the horizons

    async def step(self) -> int:
        """Delete what was announced a day ago, or announce the next horizons.

        Return when the next step is due.
        """
        stores = await self._stores()
        if stores is None or not (self._may_have_announced or any(longest(stores.values()))):
            return TIME_END_NS
        survey = await self._survey(stores)
        self._may_have_announced = survey.announced != survey.horizons
        pending = survey.pending
        if any(one.announced != pending.later(one.horizons) for one in survey.partitions):
            # The settings have changed, or an announcement has reached only some partitions.
            return await self._set(pending, deletes=False)
        is_deleting = pending != survey.horizons
        if is_deleting and survey.now_ns < survey.due_ns:
            return survey.due_ns
        wanted = pending if is_deleting else survey.allowed()
        if wanted == survey.horizons:
            return TIME_END_NS
        await internal.query(await self._connected(), BillsReview(), BillsPage, _CALL_S)
        survey = await self._survey(stores)
        holds = await self._holds(survey, wanted)
        if is_deleting and not holds:
            return await self._set(wanted, deletes=True)
        wanted = wanted.earlier(survey.allowed(min((one.since_ns for one in holds), default=TIME_END_NS)))
        if not is_deleting and wanted != survey.horizons:
            return await self._set(wanted, deletes=False)
        return survey.now_ns + _STEP_S * SECOND_NS if self._operations.unfinished() else TIME_END_NS

    async def _set(self, horizons: Horizons, *, deletes: bool) -> int:
        """Ask all leaders for a record. Return when the next step is due, if all have agreed."""
        self._may_have_announced = True
        found = await self._ask_all(HorizonsSet(horizons, deletes))
        if any((one.horizons if deletes else one.announced) != horizons.later(one.horizons) for one in found):
            return TIME_END_NS
        if deletes:
            _log.info("retention has deleted the days before %s", month_name(horizons.daily_month))
            return 0  # later months may be due already
        return max((one.due_ns for one in found if one.announced != one.horizons), default=TIME_END_NS)

    async def _stores(self) -> dict[str, Retention] | None:
        """Return the settings of the stores that are up; None while one of them doesn't know retention."""
        found = {}
        for item in (await self._coordinator.range(node_key("store", ""))).items:
            node = decode_value(Node, item)
            if node.retention is None:
                return None
            found[node.node_id] = Retention(*node.retention)
        return found

    async def _survey(self, stores: dict[str, Retention]) -> _Survey:
        found = await self._ask_all(HorizonsGet())
        return _Survey(found, stores, min(self._clock.now_ns(), *(one.now_ns for one in found)))

    async def _ask_all(self, call: HorizonsGet | HorizonsSet | LoadsCheck) -> list[PartitionRetention]:
        return await some_at_once(
            self._ask_leader(number, StoreRetention(number, call), PartitionRetention)
            for number in self._partitions
        )

    # ------------------------------------------------------------ what holds them back

    @handles
    async def _get(self, _: RetentionGet) -> RetentionInfo:
        return await self.info()

    async def info(self) -> RetentionInfo:
        """Return how retention stands."""
        stores = await self._stores()
        if stores is None:
            return RetentionInfo(0, 0, NO_HORIZONS, NO_HORIZONS)
        survey = await self._survey(stores)
        problems = list(_setting_problems(survey))
        if (wanted := survey.allowed()) != survey.horizons:
            with on_behalf_of(EVERYTHING):
                problems += [hold.cause for hold in await self._holds(survey, wanted)]
        due_ns = 0 if survey.announced == survey.horizons else survey.due_ns
        return RetentionInfo(
            *survey.retention, survey.latest_horizons, survey.announced, due_ns, [*dict.fromkeys(problems)]
        )

    async def _holds(self, survey: _Survey, wanted: Horizons) -> list[Hold]:
        """Return the holds that keep the cluster from advancing to the horizons `wanted`."""
        holds = [hold for one in survey.partitions for hold in one.holds]
        down = {store for one in survey.partitions for store in one.stores} - survey.stores.keys()
        holds += [
            Hold(0, f"the store {store} is down, so its settings are unknown") for store in sorted(down)
        ]
        try:
            await check_nodes(self._coordinator, lambda node: node.knows_terms, "lacks retention", ALL_ROLES)
        except OlderReleaseError as error:
            holds.append(Hold(0, error.message))
        await self._operations.wait_current()
        holds += [
            Hold(0, f"the operation {one.entry.name} is running") for one in self._operations.unfinished()
        ]
        client = await self._connected()
        if (await self._coordinator.range(SENDERS)).items:
            senders: SendersResult = await internal.call_alerts(client, SenderList(), SendersResult, _CALL_S)
            holds += filter(None, map(_hold_of, senders.senders))
            for sender in senders.senders if wanted.month > survey.horizons.month else ():
                holds += await _adjustment_holds(client, sender, wanted)
        until_ns = wanted.needed_until(survey.horizons)
        holds = [hold for hold in holds if hold.since_ns < until_ns]
        held_ns = min([until_ns, *(hold.since_ns for hold in holds)])
        finished = set.intersection(*(set(one.finished) for one in survey.partitions))
        # Start at the latest horizon of any partition. A deletion may have reached only some partitions: its
        # months were checked before it began, and their bills can't be read any more.
        first = survey.latest_horizons.daily_month or month_number(survey.first_ns - MARGIN_NS)
        for month in range(first, month_number(held_ns - 1) + 1):
            if month not in finished and (account := await _with_open_bill(client, month)) is not None:
                name = month_name(month)
                cause = f"the {name} bill of {account} is open: run `tallymark bills close {name}`"
                return [*holds, Hold(month_bounds(month).start_ns, cause)]
        return holds

    # ------------------------------------------------------------ loads

    async def check_request(self, request: OperationRequest) -> None:
        """Check the loads that an operation is to apply. Raises as `check_load`."""
        if isinstance(request, LoadsRequest):
            for code, version in request.versions.items():
                await self.check_load(code, request.name, version)
        elif isinstance(request, CorrectRequest) and request.terms.with_load:
            await self.check_load(request.terms.metric_code, request.terms.with_load, request.load_version)

    async def check_load(self, code: str, name: str, version: str | None) -> None:
        """Check that a version of a load may count from now on. "": the newest version; None: no version.

        Raises:
            InvalidRequestError: that version, or the one that counts now, has events that retention has
                sealed.
        """
        if await self._stores() is None:
            return
        for info in await self._loads.loads_of(code):
            counting = info.code if info.state == LoadState.APPLIED else ""
            wanted = "" if version is None else version or info.staged_code or info.code
            if info.name == name and wanted != counting:
                await self._ask_all(LoadsCheck(name, [one for one in (counting, wanted) if one]))


def _setting_problems(survey: _Survey) -> Iterator[str]:
    """Yield why the settings delete less than their numbers say."""
    if len(set(survey.stores.values())) > 1:
        settings = "; ".join(f"{store} has {own}" for store, own in sorted(survey.stores.items()))
        yield f"the stores' settings differ, and the longest ones hold: {settings}"
    by_age, allowed = horizons_by_age(survey.retention, survey.now_ns), survey.allowed()
    first, closed = month_number(survey.first_ns), survey.closed
    # The last month may still be waiting for its closing.
    unclosed = sorted(one for one in survey.used - closed if one < month_number(survey.now_ns) - 1)
    for aged, month in ((by_age.daily_month, allowed.daily_month), (by_age.month, allowed.month)):
        oldest = max(month, first)
        if aged > oldest and (name := next((month_name(one) for one in unclosed if one >= oldest), "")):
            yield f"{name} isn't closed: run `tallymark bills close {name}`, and set close_after_days"


def _hold_of(sender: SenderInfo) -> Hold | None:
    """Return a sender's hold: the time from which it needs old data, and why."""
    advice = f"see `tallymark senders show {sender.id}`"
    if sender.expired.accounts or sender.unclear_count:
        advice += ", invoice that usage by hand, and resume the sender with a later --start"
        return Hold(sender.start_ns, f"the sender {sender.id} has usage that it can't report: {advice}")
    # During a run, a waiting credit may count as `behind`.
    backlogs = sender.unreported, sender.behind, sender.waiting_credit
    if sender.late == "next_invoice" and any(one.accounts for one in backlogs):
        return Hold(sender.start_ns, f"the sender {sender.id} has usage that waits for an invoice: {advice}")
    since_ns = max(sender.start_ns, sender.checked_ns - limits.SENDER_AGE_DAYS_MAX * DAY_NS)
    return Hold(since_ns, f"the sender {sender.id} hasn't checked its usage for months: {advice}")


async def _adjustment_holds(client: AsyncClient, sender: SenderInfo, wanted: Horizons) -> list[Hold]:
    """Return a hold if retention would delete an adjustment that a sender still compares with its reports.

    The sender would report the missing adjustment as a credit. This can happen because retention deletes an
    adjustment by the month of its creation, while the sender reads it by the time of its settlement.
    """
    code = reported_metric(sender.metric_code)
    if code == sender.metric_code:
        return []
    days = limits.SENDER_DEFERRED_DAYS_MAX if sender.late == "next_invoice" else limits.SENDER_AGE_DAYS_MAX
    oldest_ns = max(sender.start_ns, sender.checked_ns - (days + 1) * DAY_NS)
    try:
        lines = await internal.adjustment_lines(
            client.adjustments, code, None, _CALL_S, needed_since_ns=oldest_ns
        )
    except TallymarkError as error:
        if error.code != ErrorCode.UNKNOWN_METRIC:
            raise
        return []
    own = [one for one in lines if one.settlement == Settlement("invoice", sender.id)]
    created_ns = min((one.created_ns for one in own if one.settled_ns >= oldest_ns), default=TIME_END_NS)
    cause = f"the sender {sender.id} needs the adjustments that it has settled in the last {days} days"
    return [Hold(created_ns, cause)] if created_ns < wanted.start_ns else []


async def _with_open_bill(client: AsyncClient, month: int) -> str | None:
    """Return an account whose bill of a month is neither closed nor empty; None if there is none."""
    cursor = ""
    while True:
        page: BillsPage = await internal.query(
            client, QueryBills(month_spec(month), cursor=cursor), BillsPage, _CALL_S
        )
        found = [(one.account, one.account_id) for one in page.unanswered]
        found += [(bill.account, bill.account_id) for bill in page.bills if bill.state != "closed"]
        for name, number in found:
            return name or f"account {number}"
        if not (cursor := page.cursor):
            return None
