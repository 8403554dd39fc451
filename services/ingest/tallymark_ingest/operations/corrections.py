"""The steps that apply a correction, revert a correction, or void a single event that needs a recount.

A correction that can't be finished is reverted, which restores the previous totals.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from tallymark import Correction, internal
from tallymark_ingest.history.corrections import covered_effect
from tallymark_ingest.history.single_changes import covered_result
from tallymark_ingest.operations import loads
from tallymark_ingest.operations.run import STEP_S, Outcome, Run, is_transient
from tallymark_protocol.definitions.loads import LoadState
from tallymark_protocol.errors import (
    AlreadyExistsError,
    InvalidRequestError,
    NotAllowedError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
    WireError,
    error_from_wire,
    to_wire,
)
from tallymark_protocol.messages import (
    BackfillRequest,
    BillsPage,
    BillsReview,
    CorrectionApply,
    CorrectionEffect,
    CorrectionPreview,
    CorrectionResult,
    CorrectionRevert,
    CorrectionTerms,
    CorrectRequest,
    LoadApply,
    LoadRevert,
    OperationStatus,
    OperationSubmit,
    RevertRequest,
    VoidRequest,
    VoidResult,
)
from tallymark_protocol.periods.account_months import NO_BILLINGS
from tallymark_protocol.rules.corrections import check_same, reverted_error
from tallymark_protocol.values.partitions import Partitioning
from tallymark_runtime.auth.delegation import current_permissions, with_metrics

_REVIEW_S: Final = 2.0  # a longer review goes on by itself
_RECOUNTS_MAX: Final = 8  # of an event that other corrections keep replacing


class _Findings(msgspec.Struct, frozen=True):
    """What an operation has found before its first change."""

    is_new: bool
    may_undo: bool = False  # whether no earlier call had finished the correction
    load_version: str = ""  # to switch; "": none
    open_ns: int = 0  # from which event time on no period was sealed
    is_load_due: bool = False  # whether all partitions have the correction
    failure: WireError | None = None  # why the operation undoes its steps
    # The counts of a dry run: a repeated step counts only what was left to do.
    effect: CorrectionEffect | None = None


# ---------------------------------------------------------------- a correction


async def correct(run: Run, request: CorrectRequest) -> Outcome:
    """Put a correction in force in each partition, then apply its load."""
    plan = run.saved(_Findings)
    if plan is None or plan.failure is None:
        # The load comes first: an erasure may have taken the correction's name since.
        if plan is not None and plan.is_load_due:
            with contextlib.suppress(InvalidRequestError, NotFoundError):  # the error comes again below
                await _apply_load(run, request.terms, plan)
        terms, known = await _terms_of(run, request.terms)
        if plan is None:
            plan = await _plan_for(run, terms, known, request.load_version)
            await run.save(plan)
        try:
            plan = await _with_effect(run, plan, CorrectionApply, terms)
            effects = await _in_partitions(run, CorrectionApply, terms)
            if plan.load_version:
                await run.save(msgspec.structs.replace(plan, is_load_due=True))
                await _apply_load(run, terms, plan)
        except TallymarkError as error:
            if is_transient(error) or not plan.may_undo:
                raise
            plan = msgspec.structs.replace(plan, failure=to_wire(error))
            await run.save(plan)
        else:
            return _outcome(terms, await _reviewed(run, terms, effects), plan)
    assert plan.failure is not None, "the operation undoes its steps"
    # A released SDK gets that advice, and has to follow it.
    cause = plan.failure.message.removesuffix(f": revert the correction {request.terms.name!r}")
    raise _error_of(msgspec.structs.replace(plan.failure, message=cause), await _undo(run, request.terms))


async def _known(run: Run, terms: CorrectionTerms) -> Sequence[Correction]:
    return await internal.find_corrections(
        run.client.corrections, terms.metric_code, terms.choice.account_id, terms.name, STEP_S
    )


async def _terms_of(run: Run, terms: CorrectionTerms) -> tuple[CorrectionTerms, Correction | None]:
    """Return the terms to apply, and the correction if some partition has it already.

    Raises:
        AlreadyExistsError: another correction has the name, or this one was reverted.
        InvalidRequestError: the preview has found no event.
    """
    known = None
    for known in await _known(run, terms):
        if known.reverted_at is not None:
            raise reverted_error(terms.name)
        check_same(known.terms, terms)
        terms = known.terms  # so it covers no event that came after its first preview
    if not terms.until:
        raise InvalidRequestError("the correction covers no event")
    count = run.partitioning.partition_count
    if not all(0 <= number < count for number in terms.until) or (
        terms.choice.account_id is not None and len(terms.until) > 1
    ):
        raise InvalidRequestError("`until` must come from a preview of the same selection of events")
    return _after_moves(terms, run.partitioning), known


def _after_moves(terms: CorrectionTerms, partitioning: Partitioning) -> CorrectionTerms:
    """Return the terms of a preview from before a move for all successors, which keep the same offsets."""
    for move in partitioning.moves if terms.choice.account_id is None else ():
        count = move.partition_count
        if all(
            0 <= number < count and not move.precedes(number, end - 1) for number, end in terms.until.items()
        ):
            successors = range(partitioning.partition_count)
            until = {
                number: terms.until[number % count] for number in successors if number % count in terms.until
            }
            return msgspec.structs.replace(terms, until=until)
    return terms


async def _plan_for(
    run: Run, terms: CorrectionTerms, known: Correction | None, load_version: str
) -> _Findings:
    is_finished = known is not None and known.state == "in_force"
    if not terms.with_load:
        return _Findings(not is_finished, not is_finished)
    info = await loads.info_of(run, terms.metric_code, terms.with_load)
    version = loads.applicable(info, load_version)
    is_new = not (is_finished and loads.counts(info, version))
    return _Findings(is_new, not is_finished, version, await _open_ns(run, terms.metric_code))


async def _open_ns(run: Run, code: str) -> int:
    schema = await run.client.metrics.get(code, timeout=STEP_S)
    if schema.grace_seconds is None:
        return 0
    zone = (await run.client.metrics.zones([code], timeout=STEP_S))[code]
    return NO_BILLINGS.open_since(schema, zone, internal.server_ns(run.client))


async def _apply_load(run: Run, terms: CorrectionTerms, plan: _Findings) -> None:
    """Apply a correction's load. Raises InvalidRequestError where a period has been sealed without it."""
    code, choice = terms.metric_code, terms.choice
    if not loads.counts(await loads.info_of(run, code, terms.with_load), plan.load_version):
        sealed_until_ns = await _open_ns(run, code)
        if max(plan.open_ns, choice.start_ns) < min(sealed_until_ns, choice.end_ns):
            raise InvalidRequestError(
                f"a billing period of the correction was sealed before the load {terms.with_load!r} could be "
                "applied"
            )
    await loads.switch(run, LoadApply(code, terms.with_load, plan.load_version))


async def _undo(run: Run, terms: CorrectionTerms) -> str:
    """Revert what partitions have of a correction. Return the end of the error's message."""
    try:
        for known in await _known(run, terms):
            check_same(known.terms, terms)
            await _in_partitions(run, CorrectionRevert, known.terms)
            return f". The correction {terms.name!r} is reverted: correct again under another name"
    except AlreadyExistsError, NotFoundError:
        return ""  # the name is another correction's, or the metric is gone
    except TallymarkError as error:
        if is_transient(error):
            raise
        return f". The correction {terms.name!r} is incomplete, and can't be reverted: {error.message}"
    return ""


# ---------------------------------------------------------------- a revert


async def revert(run: Run, request: RevertRequest) -> Outcome:
    """Revert a correction's load, then the correction.

    In this order a seal in between makes an adjustment, and loses nothing.
    """
    code, name = request.metric_code, request.name
    known = await run.client.corrections.get(code, name, account=request.account_id, timeout=STEP_S)
    terms = known.terms
    if terms.choice.account_id is not None:
        run.narrow(terms.choice.account_id)
    plan = run.saved(_Findings)
    if plan is None:
        plan = await _plan_of_revert(run, request, known)
        await run.save(plan)
    if plan.failure is None:
        if plan.load_version:
            await loads.switch(run, LoadRevert(code, terms.with_load, plan.load_version))
        try:
            plan = await _with_effect(run, plan, CorrectionRevert, terms)
            effects = await _in_partitions(run, CorrectionRevert, terms)
            await _backfill_again(run, _sum([*effects, plan.effect or CorrectionEffect()]).uncorrected)
            return _outcome(terms, await _reviewed(run, terms, effects), plan)
        except TallymarkError as error:
            if is_transient(error) or not plan.load_version:
                raise
            plan = msgspec.structs.replace(plan, failure=to_wire(error))
            await run.save(plan)
    assert plan.failure is not None, "the operation undoes its steps"
    if (await run.client.corrections.get(code, name, account=request.account_id, timeout=STEP_S)).reverted_at:
        raise _error_of(
            plan.failure,
            f". The load {terms.with_load!r} is reverted, and the correction only for some accounts",
        )
    await loads.switch(run, LoadApply(code, terms.with_load, plan.load_version))
    raise _error_of(plan.failure, "")


async def _backfill_again(run: Run, codes: Sequence[str]) -> None:
    """Submit the backfills that have left out the events which a revert has put back.

    They run after the revert.
    """
    for code in codes:
        name = (
            "backfill-"
            + hashlib.blake2b(f"{run.record.entry.name} {code}".encode(), digest_size=8).hexdigest()
        )
        with with_metrics([code]), contextlib.suppress(NotAllowedError):
            await internal.call(
                run.client, OperationSubmit(name, BackfillRequest(code), 0), OperationStatus, STEP_S
            )


async def _plan_of_revert(run: Run, request: RevertRequest, known: Correction) -> _Findings:
    """Return the plan of a revert. Raises InvalidRequestError where it is refused."""
    terms, version = known.terms, ""
    if request.account_id is not None and terms.choice.account_id is None:
        raise InvalidRequestError(
            f"the correction {terms.name!r} covers all accounts, and can only be reverted for all: don't "
            "name an account"
        )
    if terms.with_load and known.erased_accounts and known.reverted_at is None:
        raise InvalidRequestError(
            f"the correction {terms.name!r} has replaced events of an erased account, which would lose both "
            "these events and the "
            "load's: correct the load instead"
        )
    for load in await run.client.loads.list(terms.metric_code, timeout=STEP_S) if terms.with_load else ():
        if load.name == terms.with_load and load.state is LoadState.APPLIED:
            version = load.applied_code
    return _Findings(known.state != "reverted" or bool(version), load_version=version)


# ---------------------------------------------------------------- one event


class _Recount(msgspec.Struct, frozen=True):
    """The correction that voids or amends an event in its own metric.

    Once it has begun, the call would find another event.
    """

    terms: CorrectionTerms | None = None


async def void(run: Run, request: VoidRequest) -> Outcome:
    """Have the leader store an event's copies, and apply the corrections that it asks for."""
    call, saved = request.call, run.saved(_Recount)
    found, own = VoidResult(), None if saved is None else saved.terms
    for _ in range(_RECOUNTS_MAX):
        if own is not None:
            (effect,) = await _in_partitions(run, CorrectionApply, own)
            found = msgspec.structs.replace(found, reason=own.reason)
            if effect.events and own.amendment is not None:
                return _voided(found)
        # Another correction may have stored an event in the place of a voided one meanwhile.
        answer: VoidResult = await internal.call(run.client, call, VoidResult, STEP_S)
        own = next((terms for terms in answer.recounts if terms.metric_code == call.event.metric_code), None)
        is_same = (
            found.event is not None and answer.event is not None and found.event.offset == answer.event.offset
        )
        found = msgspec.structs.replace(
            answer,
            event=found.event if is_same else answer.event,
        )
        if own is None:
            return _voided(
                msgspec.structs.replace(found, kept_by=await _recount_seconds(run, answer.recounts))
            )
        await run.save(_Recount(own))
    raise UnavailableError("the event is being corrected by others at the same time")


async def _recount_seconds(run: Run, recounts: Sequence[CorrectionTerms]) -> list[str]:
    """Take a voided event out of derived metrics, whichever metrics the key covers.

    Return the metrics that keep the event.
    """
    kept_by = []
    for terms in recounts:
        try:
            with with_metrics([terms.metric_code]):
                await _in_partitions(run, CorrectionApply, terms)
        except InvalidRequestError:  # its raw events are gone, or its period is sealed
            kept_by.append(terms.metric_code)
    return kept_by


def _voided(found: VoidResult) -> Outcome:
    found = covered_result(
        msgspec.structs.replace(found, is_new=True, recounts=[]), current_permissions().metrics
    )
    return Outcome(True, msgspec.structs.replace(found, event=None, reason=""), found)


# ---------------------------------------------------------------- all of them


async def _with_effect(
    run: Run, plan: _Findings, kind: type[CorrectionPreview], terms: CorrectionTerms
) -> _Findings:
    """Return saved findings that have what the partitions are about to change."""
    if plan.effect is not None or not plan.is_new:
        return plan
    dry_run = partial(kind, is_dry_run=True)
    effects = await internal.run_correction_step(
        run.client.corrections, dry_run, terms, sorted(terms.until), STEP_S, lambda _: run.heartbeat()
    )
    covered = _sum([covered_effect(one, current_permissions().metrics) for one in effects])
    effect = msgspec.structs.replace(covered, uncorrected=_sum(effects).uncorrected)
    return await run.save(msgspec.structs.replace(plan, effect=effect))


async def _in_partitions(
    run: Run, kind: type[CorrectionPreview], terms: CorrectionTerms
) -> Sequence[CorrectionEffect]:
    done = itertools.count(1)

    def on_answer(effect: CorrectionEffect) -> None:
        if effect.is_done:
            run.advance(next(done), len(terms.until))
        else:
            run.heartbeat()

    return await internal.run_correction_step(
        run.client.corrections, kind, terms, sorted(terms.until), STEP_S, on_answer
    )


async def _reviewed(
    run: Run, terms: CorrectionTerms, effects: Sequence[CorrectionEffect]
) -> Sequence[CorrectionEffect]:
    """Have the adjustments of closed bills made now, so that they name this correction alone.

    Else the next review makes them.
    """
    if any(change.is_sealed for effect in effects for change in effect.changes):
        with contextlib.suppress(TallymarkError):
            await internal.query(
                run.client,
                BillsReview(terms.choice.account_id, operation=run.record.entry.name),
                BillsPage,
                _REVIEW_S,
            )
    return effects


def _sum(effects: Sequence[CorrectionEffect]) -> CorrectionEffect:
    """Return the counts of some effects."""
    return CorrectionEffect(
        events=sum(effect.events for effect in effects),
        out_already=sum(effect.out_already for effect in effects),
        change_count=sum(effect.change_count for effect in effects),
        uncorrected=sorted({code for effect in effects for code in effect.uncorrected}),
    )


def _outcome(terms: CorrectionTerms, effects: Sequence[CorrectionEffect], plan: _Findings) -> Outcome:
    permissions, is_new = current_permissions(), plan.is_new
    shown = [
        msgspec.structs.replace(covered_effect(effect, permissions.metrics), is_new=is_new)
        for effect in effects
    ]
    brief = _sum(shown)
    if plan.effect is not None and (
        brief.events < plan.effect.events or not all(one.is_new for one in effects)
    ):
        # An earlier attempt has done some of the work.
        brief = covered_effect(plan.effect, permissions.metrics)
        shown = [
            msgspec.structs.replace(
                brief, changes=[change for one in shown for change in one.changes], is_new=is_new
            )
        ]
    brief = msgspec.structs.replace(brief, is_new=is_new)
    return Outcome(is_new, CorrectionResult(None, [brief]), CorrectionResult(terms, shown))


def _error_of(failure: WireError, more: str) -> TallymarkError:
    return error_from_wire(failure.code, False, failure.message + more, failure.details)
