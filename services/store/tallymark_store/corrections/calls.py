"""Handles calls about corrections, backdated rates and adjustments at the partition's leader.

Work that outlasts a call continues in the background, and the caller calls again with the same token.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import msgspec
import numpy as np

from tallymark_protocol.errors import (
    AlreadyExistsError,
    BackpressureError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    AdjustmentSettle,
    AdjustmentsPage,
    BackdatingResult,
    CorrectionEffect,
    CorrectionInfo,
    CorrectionList,
    CorrectionPreview,
    CorrectionsPage,
    CorrectionTerms,
    Message,
    StoreBackdating,
    StoreCorrections,
)
from tallymark_protocol.metric_kinds import PLANS_CODE, PLANS_UID
from tallymark_protocol.rules.corrections import check_settlement, check_terms
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.server.handlers import handles
from tallymark_store.corrections.adjustment_lists import PAGE_ADJUSTMENTS, AdjustmentLists
from tallymark_store.corrections.leadership import check_generation, wait_folded
from tallymark_store.corrections.rates.run import backdate_rates
from tallymark_store.corrections.work import CorrectionRun, Tools
from tallymark_store.fold.billing.correction_steps import Settle
from tallymark_store.partition.partition import Partition

_WAIT_S: Final = 1.0  # how long a call waits for its job before it answers "not done"
_RESULT_KEPT_S: Final = 60.0  # how long a finished job's result is kept for its caller
_JOBS_MAX: Final = 1_024  # jobs that are running, queued, or finished with an uncollected result
_PAGE_CORRECTIONS: Final = 200  # corrections per response


class _Job:
    """One preview, application or revert of a correction, or a backdating, which runs in the background."""

    def __init__(self) -> None:
        self.result: Message | Exception | None = None  # None: the job is running
        self.ended = asyncio.Event()
        self.awaited_s = 0.0  # the event loop time at which the caller stopped waiting, or will stop


class CorrectionCalls:
    """Answers each `CorrectionCall`."""

    def __init__(self, tools: Tools, lease: LeaseKeeper) -> None:
        self._lease = lease
        self._tools = tools
        self._store = tools.store
        self._jobs: dict[tuple[int, int], _Job] = {}  # by partition and token
        # By partition: the lock that serialises jobs, and the lock that serialises changes to adjustments.
        self._job_locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._adjustment_locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    @handles
    async def answer(self, asked: StoreCorrections) -> Message:
        """Answer a call about corrections or adjustments.

        Raises NotFoundError for an unknown metric or adjustment, and the errors of `CorrectionRun.run`.
        """
        call = asked.call
        partition = self._store.leading(call.partition)
        if isinstance(call, CorrectionPreview):
            check_terms(call.terms, is_preview=type(call) is CorrectionPreview)
            await self._metric_uid(call.terms.metric_code)
            found = await self._poll_job((call.partition, call.token), partial(self._correct, call, asked))
            return found or CorrectionEffect(is_done=False)
        is_of_plans = call.metric_code == PLANS_CODE and self._store.catalog.get(PLANS_CODE) is None
        uid = PLANS_UID if is_of_plans else await self._metric_uid(call.metric_code)
        if isinstance(call, AdjustmentSettle):
            async with self.locked(partition):
                return await self._settle_by_id(partition, call, uid)
        await self._store.wait_applied(self._store.serving(call.partition))
        if not self._lease.is_valid:
            raise UnavailableError("this store's lease has expired", code=ErrorCode.NOT_LEADER)
        if isinstance(call, CorrectionList):
            return _list_corrections(partition, call, uid)
        page, cursor = await AdjustmentLists(partition, self._tools.offload, uid, call.account_id).page(call)
        return AdjustmentsPage(page, cursor, _is_review_due(partition, call.account_id))

    async def _correct(self, call: CorrectionPreview, asked: StoreCorrections) -> CorrectionEffect:
        try:
            return await CorrectionRun(self._tools, call, asked.derived_metrics, asked.joined).run()
        except InvalidRequestError as error:
            raise _with_advice(error) from None

    @handles
    async def _backdate(self, asked: StoreBackdating) -> Message:
        step = asked.step
        self._store.leading(step.partition)
        found = await self._poll_job((step.partition, step.token), partial(backdate_rates, self._tools, step))
        return found or BackdatingResult(is_done=False)

    @asynccontextmanager
    async def locked(self, partition: Partition) -> AsyncIterator[None]:
        """Hold the lock on a partition's adjustments and closed bills.

        The block starts after the fold has applied all earlier log records.
        """
        async with self._adjustment_locks[partition.partition]:
            await self.wait_folded(partition)
            if self._store.leading(partition.partition) is not partition:
                raise UnavailableError("the partition's replica was replaced", code=ErrorCode.NOT_LEADER)
            yield

    async def _metric_uid(self, code: str) -> int:
        record = await self._store.catalog.fetch(code)
        if record is None:
            raise NotFoundError(f"there is no metric {code!r:.80}", code=ErrorCode.UNKNOWN_METRIC)
        return record.uid

    async def wait_folded(self, partition: Partition) -> None:
        """Wait until the fold has applied the whole current log. Raises if the leadership ends first."""
        self._store.leading(partition.partition)
        await wait_folded(self._store, partition, self._store.generation(partition.partition))

    async def _poll_job(self, key: tuple[int, int], work: Callable[[], Awaitable[Message]]) -> Message | None:
        """Start the job of a partition and a token unless it exists. Return its result if it ends soon."""
        loop = asyncio.get_running_loop()
        job = self._jobs.get(key)
        if job is None:
            if len(self._jobs) >= _JOBS_MAX:
                raise BackpressureError("too many corrections are in progress")
            job = self._jobs[key] = _Job()
            self._store.appends.run(self._run_job(job, key, work))
        job.awaited_s = loop.time() + _WAIT_S
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(job.awaited_s):
                    await job.ended.wait()
        finally:
            job.awaited_s = loop.time()
        if job.ended.is_set():
            self._forget_job(key, job)
        if isinstance(job.result, Exception):
            raise job.result
        return job.result

    async def _run_job(self, job: _Job, key: tuple[int, int], work: Callable[[], Awaitable[Message]]) -> None:
        """Run a job once the partition's earlier jobs are done, unless its caller has stopped polling."""
        loop = asyncio.get_running_loop()
        async with self._job_locks[key[0]]:
            try:
                if loop.time() > job.awaited_s + _WAIT_S:
                    raise UnavailableError("timed out waiting for other corrections: try again")
                job.result = await work()
            except Exception as error:
                job.result = error
        job.ended.set()
        loop.call_later(_RESULT_KEPT_S, self._forget_job, key, job)

    def _forget_job(self, key: tuple[int, int], job: _Job) -> None:
        if self._jobs.get(key) is job:
            del self._jobs[key]

    async def _settle_by_id(self, partition: Partition, call: AdjustmentSettle, uid: int) -> AdjustmentsPage:
        check_settlement(call.settlement)
        if len(call.ids) > PAGE_ADJUSTMENTS:
            raise InvalidRequestError(
                f"a call settles at most {PAGE_ADJUSTMENTS} adjustments", code=ErrorCode.TOO_LARGE
            )
        lists = AdjustmentLists(partition, self._tools.offload, uid, call.account_id)
        generation = self._store.generation(call.partition)
        known, open_ids = await lists.by_id(call.ids), []
        # Another leader may have settled some of the adjustments while the month files were being read.
        check_generation(self._store, partition, generation)
        for name in call.ids:
            found = known.get(name)
            if found is None:
                raise NotFoundError(f"{call.metric_code!r} has no adjustment {name!r:.80}")
            if found.settlement is None:
                open_ids.append(name)
            elif found.settlement != call.settlement:
                way, reference = found.settlement.way.replace("_", " "), found.settlement.reference
                raise AlreadyExistsError(
                    f"the adjustment {name} is settled already, by the {way} {reference!r}"
                )
        if open_ids:
            self._store.control_records.append_correction(partition, Settle(open_ids, call.settlement))
            settled_ns = partition.judged.last_append_ns
            await self.wait_folded(partition)
            for name in open_ids:
                known[name] = msgspec.structs.replace(
                    known[name], settlement=call.settlement, settled_ns=settled_ns
                )
        return AdjustmentsPage([known[name] for name in call.ids])


def _with_advice(error: InvalidRequestError) -> InvalidRequestError:
    """Return a correction's error, with advice added if the cause is that raw events were deleted."""
    if (
        error.code != ErrorCode.EVENTS_DROPPED
        or "erased_account" in error.details
        or "horizon_ns" in error.details
    ):
        return error
    return InvalidRequestError(
        f"a correction recounts the billing periods of its events, and {error.message.partition(';')[0]}. "
        "Void single events of a "
        "count or a sum individually, or put the difference on the invoice; a longer `retain_raw_days` helps "
        "from now on, "
        "unless retention deletes whole months",
        code=error.code,
        details=error.details,
    )


def _slice_page[T](items: Sequence[T], cursor: int, size: int) -> tuple[Sequence[T], int]:
    first = max(cursor, 0)
    return items[first : first + size], first + size if first + size < len(items) else 0


def _is_review_due(partition: Partition, account: int | None) -> bool:
    """Return whether a pending review may create more adjustments for an account (None: any account)."""
    flags, ledger = partition.fold.bills.flags, partition.judged.ledger
    if (awaited := partition.fold.bills.awaited) and (account is None or account in awaited):
        return True
    if account is None:
        return flags.is_any_due() or bool(ledger.stale_chains())
    return flags.due(account) is not None or any(
        ledger.is_stale(account, feature_index) for feature_index in range(len(ledger.features))
    )


def _without_conditions(terms: CorrectionTerms) -> CorrectionTerms:
    """Return a correction's terms without filters and properties, which may name other customers.

    This is how a single account sees a correction of all accounts.
    """
    choice, amendment = terms.choice, terms.amendment
    return msgspec.structs.replace(
        terms,
        choice=msgspec.structs.replace(choice, where=[], id_prefix="", load=None),
        amendment=amendment and msgspec.structs.replace(amendment, properties={}),
        with_load="",
    )


def _count_erased(partition: Partition, accounts: Iterable[int]) -> int:
    return int((partition.fold.erased.offsets_of(np.fromiter(accounts, np.uint64)) >= 0).sum())


def _list_corrections(partition: Partition, call: CorrectionList, uid: int) -> CorrectionsPage:
    account = call.account_id
    if call.cursor < 0:
        return CorrectionsPage(
            [], steps=sum(one.steps for one in partition.fold.corrections if uid in {one.uid, *one.uids})
        )
    found = [
        one
        for one in partition.fold.corrections
        if one.uid == uid
        and call.name in {"", one.terms.name}
        and (account is None or account in one.accounts or account == one.terms.choice.account_id)
    ]
    page, cursor = _slice_page(found, call.cursor, _PAGE_CORRECTIONS)
    infos = [
        CorrectionInfo(
            one.terms if account in {None, one.terms.choice.account_id} else _without_conditions(one.terms),
            sum(one.accounts.values()) if account is None else one.accounts.get(account, 0),
            one.created_ns,
            one.reverted_ns,
            one.is_finished and not len(one.due),
            _count_erased(partition, one.accounts if account is None else [account]),
        )
        for one in page
    ]
    return CorrectionsPage(infos, cursor)
