"""Handles the calls that change stored usage: loads, corrections, voids, refunds and operations.

The handlers combine the parts of `history` with those of `operations`, which itself builds on `history`.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from tallymark import AsyncClient, internal
from tallymark_ingest.accounts.joins import JoinAdmin
from tallymark_ingest.accounts.names import AccountNames
from tallymark_ingest.audit.passed_changes import PassedChanges
from tallymark_ingest.billing.unsent_adjustments import find_unsent, reopen
from tallymark_ingest.history.corrections import pass_on
from tallymark_ingest.history.loads import LoadAdmin
from tallymark_ingest.history.refunds import refund
from tallymark_ingest.history.retention import RetentionKeeper
from tallymark_ingest.history.sealed_loads import SealedLoads
from tallymark_ingest.history.single_changes import SingleChanges
from tallymark_ingest.history.withdrawals import withdraw
from tallymark_ingest.leaders import Leaders, seconds_left
from tallymark_ingest.operations.calls import OperationCalls
from tallymark_ingest.operations.early_backfills import answer_early, is_of_early_backfill
from tallymark_ingest.operations.moved_credits import MovedCredits
from tallymark_protocol.definitions.loads import LoadState
from tallymark_protocol.definitions.metrics import check_metric_code
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.messages import (
    AdjustmentLine,
    AdjustmentList,
    AdjustmentSettle,
    AdjustmentsPage,
    BillsPage,
    BillsReview,
    CorrectionApply,
    CorrectionCall,
    CorrectionEffect,
    CorrectionList,
    CorrectionPreview,
    CorrectionRevert,
    CorrectionsPage,
    EventFind,
    EventVoid,
    LoadApply,
    LoadCreate,
    LoadDiscard,
    LoadInfo,
    LoadList,
    LoadRevert,
    LoadsResult,
    Message,
    OperationStatus,
    OperationSubmit,
    TakeRefund,
    TakeRefunded,
    TakeWithdraw,
    TakeWithdrawOne,
    UnsentList,
    UnsentReopen,
    VoidResult,
    VoidsOpen,
    Withdrawn,
)
from tallymark_protocol.permissions import EVERYTHING
from tallymark_protocol.rules.joins import Joins
from tallymark_protocol.values.partitions import Partitioning
from tallymark_runtime.auth.delegation import on_behalf_of
from tallymark_runtime.server.audited_changes import AuditedCoordinator
from tallymark_runtime.server.handlers import Origin, handles


class LoadCalls:
    """Answers the calls about loads. The audit log entries of earlier attempts are in `coordinator`."""

    def __init__(
        self,
        coordinator: AuditedCoordinator,
        rng: random.Random,
        leaders: Leaders,
        loads: LoadAdmin,
        sealed_loads: SealedLoads,
        retention: RetentionKeeper,
        operations: OperationCalls,
    ) -> None:
        self._coordinator = coordinator
        self._rng = rng
        self._leaders = leaders
        self._loads = loads
        self._sealed_loads = sealed_loads
        self._retention = retention
        self._operations = operations

    @handles
    async def _list(self, call: LoadList) -> LoadsResult:
        check_metric_code(call.metric_code)
        return LoadsResult(await self._loads.loads_of(call.metric_code))

    @handles
    async def _create(self, call: LoadCreate, origin: Origin) -> LoadsResult:
        return await self._early_backfill(call, origin) or await self._loads.create(call)

    @handles
    async def _apply(self, call: LoadApply, origin: Origin) -> LoadsResult:
        return await self._committed(
            await self._early_backfill(call, origin) or await self._switch(call, origin)
        )

    @handles
    async def _revert(self, call: LoadRevert, origin: Origin) -> LoadsResult:
        return await self._committed(await self._switch(call, origin))

    @handles
    async def _discard(self, call: LoadDiscard) -> LoadsResult:
        await self._operations.wait_for_loads(call.metric_code, call.name)
        return await self._loads.discard(call)

    @handles
    async def _open_voids(self, call: VoidsOpen) -> LoadsResult:
        return await self._committed(await self._loads.open_voids(call.metric_code))

    @handles
    async def _withdraw(self, call: TakeWithdraw | TakeWithdrawOne) -> Withdrawn:
        return await withdraw(call, self._leaders, self._loads)

    async def _committed(self, answer: LoadsResult) -> LoadsResult:
        await self._leaders.commit_metrics(self._loads.revision)
        return answer

    async def _early_backfill(self, call: LoadCreate | LoadApply, origin: Origin) -> LoadsResult | None:
        if not is_of_early_backfill(call):
            return None
        return await answer_early(call, origin.actor, self._loads, self._operations, self._rng)

    async def _switch(self, call: LoadApply | LoadRevert, origin: Origin) -> LoadsResult:
        """Apply or revert a load.

        A retry gets the answer of its first attempt, whatever has become of the load since.
        """
        try:
            version = call.code if isinstance(call, LoadApply) else None
            await self._retention.check_load(call.metric_code, call.name, version)
            if isinstance(call, LoadRevert):
                return await self._loads.revert(call)
            is_step = origin.actor.is_operation  # an operation that undoes its revert of a load must not fail
            await self._sealed_loads.check(call.metric_code, call.name, call.code, only_staged=is_step)
            return await self._loads.apply(call)
        except TallymarkError as error:
            entry = None if error.retriable else await self._coordinator.earlier_entry()
            if entry is None:
                raise
        await self._loads.note_metric(call.metric_code)
        state, at_ns = (
            LoadState.APPLIED if isinstance(call, LoadApply) else LoadState.REVERTED,
            entry.requested_ns,
        )
        return LoadsResult([LoadInfo(call.name, call.metric_code, state.value, call.code, "", at_ns, at_ns)])


class CorrectionCalls:
    """Answers the calls that correct usage, and has the credits follow that moved with a join."""

    def __init__(
        self,
        partitioning: Partitioning,
        leaders: Leaders,
        passed: PassedChanges,
        loads: LoadAdmin,
        single_changes: SingleChanges,
        accounts: AccountNames,
        joins: JoinAdmin,
        moved_credits: MovedCredits,
        operations: OperationCalls,
        connected: Callable[[], Awaitable[AsyncClient]],
    ) -> None:
        self._partitioning = partitioning
        self._leaders = leaders
        self._passed = passed
        self._loads = loads
        self._single_changes = single_changes
        self._accounts = accounts
        self._joins = joins
        self._moved_credits = moved_credits
        self._operations = operations
        self._connected = connected

    @handles
    async def _void(self, call: EventFind | EventVoid, origin: Origin) -> VoidResult:
        voided = await self._single_changes.void(call, origin.actor)
        if voided.is_new:
            await self._moved_credits.follow(call.event.account_id)
        return voided

    @handles
    async def _refund(self, call: TakeRefund) -> TakeRefunded:
        is_found = await refund(call, self._single_changes, self._connected)
        await self._moved_credits.follow(call.account_id)
        return TakeRefunded(is_found)

    @handles
    async def _submit(self, call: OperationSubmit, origin: Origin) -> OperationStatus:
        status = await self._operations.submit(call, origin.actor)
        if status.entry.finished_ns and status.entry.kind == "join":
            self._moved_credits.wake()
        elif status.entry.finished_ns and status.entry.kind in {"correct", "revert", "void", "amend"}:
            for account in status.entry.accounts:
                await self._moved_credits.follow(account)
        return status

    @handles
    async def _change(
        self, call: CorrectionApply | CorrectionRevert | AdjustmentSettle, origin: Origin
    ) -> Message:
        return await self._pass_on(call, origin, await self._joins.current(), Message)

    @handles
    async def _preview(self, call: CorrectionPreview, origin: Origin) -> CorrectionEffect:
        joins, account = await self._joins.current(), call.terms.choice.account_id
        effect = await self._pass_on(call, origin, joins, CorrectionEffect)
        others = [] if account is None else joins.joined_into(account)
        names = await self._accounts.names_of(others)
        joined = [names.get(one) or str(one) for one in others]
        return msgspec.structs.replace(effect, joined=joined) if others else effect

    @handles
    async def _list(self, call: CorrectionList, origin: Origin) -> CorrectionsPage:
        page = await self._pass_on(call, origin, await self._joins.current(), CorrectionsPage)
        is_step = origin.actor.is_operation
        return page if is_step else await self._operations.with_unfinished(call.metric_code, page)

    @handles
    async def _adjustments(self, call: AdjustmentList, origin: Origin) -> AdjustmentsPage:
        """Return a page of adjustments with those that were due, and with the payers of joined accounts."""
        joins = await self._joins.current()
        page = await self._pass_on(call, origin, joins, AdjustmentsPage)
        # The review flag of a joined account lies in its own partition.
        is_joined = bool(joins.accounts) if call.account_id is None else call.account_id in joins.accounts
        if not call.cursor and (page.is_due or is_joined):
            review, left_s = BillsReview(call.account_id, -1 if is_joined else call.partition), seconds_left()
            await internal.query(await self._connected(), review, BillsPage, left_s)
            page = await self._pass_on(call, origin, joins, AdjustmentsPage)
        return await self._joins.with_payers(page, joins) if is_joined and call.account_id is None else page

    @handles
    async def _unsent(self, call: UnsentList, origin: Origin) -> AdjustmentsPage:
        with on_behalf_of(EVERYTHING):  # the caller needs no right to read senders and their report logs
            return _page_for(origin, [one.part for one in await find_unsent(await self._connected(), call)])

    @handles
    async def _reopen(self, call: UnsentReopen, origin: Origin) -> AdjustmentsPage:
        async def ask(_: object) -> AdjustmentsPage:
            with on_behalf_of(EVERYTHING):
                return _page_for(origin, await reopen(await self._connected(), call))

        return await self._passed.with_entry(call, origin, ask)

    async def _pass_on[A: Message](
        self, call: CorrectionCall, origin: Origin, joins: Joins, kind: type[A]
    ) -> A:
        covered = origin.permissions.metrics
        ask = partial(pass_on, call, self._partitioning, self._leaders.ask, self._loads, covered, joins)
        answer = await self._passed.with_entry(call, origin, lambda _: ask())
        assert isinstance(answer, kind), "`pass_on` has decoded this type"
        return answer


def _page_for(origin: Origin, lines: list[AdjustmentLine]) -> AdjustmentsPage:
    """Return adjustments for a caller. A key that is bound to metrics reads no plans."""
    if origin.permissions.metrics is not None:
        lines = [msgspec.structs.replace(one, plans=[]) for one in lines]
    return AdjustmentsPage(lines)
