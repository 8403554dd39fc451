"""The steps that date a feature's lower rates back: a preview, the update, and each partition's record.

The preview comes first, so that a refusal changes nothing. After an interruption, a repeated step finds
nothing left to lower. The operation then reports the preview's result.
"""

from __future__ import annotations

import contextlib
import hashlib

import msgspec
from msgspec.structs import replace

from tallymark import internal
from tallymark_ingest.definitions.features import WHOLE_FEATURES
from tallymark_ingest.operations.run import STEP_S, Outcome, Run
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, TallymarkError
from tallymark_protocol.messages import (
    BackdateRequest,
    BackdatingResult,
    BackdatingStep,
    BillsPage,
    BillsReview,
    FeaturesResult,
    FeatureUpdate,
    Found,
)


class _State(msgspec.Struct, frozen=True):
    due: BackdatingResult  # the preview's result, from before the first change
    updated: Found | None = None  # the version with the new rates, once it is stored


async def backdate(run: Run, request: BackdateRequest) -> Outcome:
    """Update a feature, and lower its earlier rates in one partition after the other."""
    state = run.saved(_State)
    if state is None:
        due = await _in_partitions(run, request, request.found, is_preview=True)
        if request.is_preview:
            return Outcome(is_new=False, result=due)
        state = await run.save(_State(due))
    if (updated := state.updated) is None:
        updated = await _update(run, request)
        await run.save(replace(state, updated=updated))
    done = await _in_partitions(run, request, updated, is_preview=False)
    result = max(done, state.due, key=lambda one: int128.from_bytes(one.amount))
    if result.closed_bills:
        # If this review fails, the next review makes the adjustments.
        with contextlib.suppress(TallymarkError):
            review = BillsReview(None, operation=run.record.entry.name)
            await internal.query(run.client, review, BillsPage, STEP_S)
    result = replace(result, raised=state.due.raised, decimals=state.due.decimals)
    result = replace(result, lowered=state.due.lowered, lowered_count=state.due.lowered_count)
    return Outcome(state.due.is_new or updated != request.found, result)


async def _update(run: Run, request: BackdateRequest) -> Found:
    """Store the definition, and return its version."""
    feature = request.feature
    update = FeatureUpdate(feature, request.found, **msgspec.structs.asdict(WHOLE_FEATURES))
    try:
        await internal.call(run.client, update, FeaturesResult, STEP_S)
    except TallymarkError as error:
        if error.code != ErrorCode.CHANGED:
            raise
    listed: FeaturesResult = await internal.call(run.client, WHOLE_FEATURES, FeaturesResult, STEP_S)
    if feature not in listed.features or listed.found[feature.code].uid != request.found.uid:
        raise InvalidRequestError(
            f"the feature {feature.code!r} was changed by another administrator meanwhile, and no rate was "
            "dated back: look at the feature, and call again"
        )
    return listed.found[feature.code]


async def _in_partitions(
    run: Run, request: BackdateRequest, found: Found, *, is_preview: bool
) -> BackdatingResult:
    """Run a step in each partition, and return the sum of the results.

    If partitions refuse the step, raise the refusal with the latest `earliest_ns`.
    """
    count, results, refusals = run.partitioning.partition_count, list[BackdatingResult](), []
    name = f"{run.record.entry.name}/{is_preview}".encode()
    token = int.from_bytes(hashlib.blake2b(name, digest_size=7).digest())
    for partition in range(count):
        step = BackdatingStep(
            partition, token, request.feature, found, request.since_ns, is_preview, request.only
        )
        try:
            while not (result := await internal.call(run.client, step, BackdatingResult, STEP_S)).is_done:
                run.heartbeat()
            results.append(result)
        except InvalidRequestError as error:
            refusals.append(error)
        run.advance(partition + 1 + (0 if is_preview else count), count * (1 if request.is_preview else 2))
    if refusals:
        refusal = max(refusals, key=lambda one: one.details.get("earliest_ns", 0))
        if is_preview:
            raise refusal
        raise InvalidRequestError(
            f"the feature is updated, but {len(refusals)} of {count} partitions keep their earlier rates, so "
            f"call again: {refusal.message}",
            code=refusal.code,
            details=refusal.details,
        )
    cuts = sorted((cut for one in results for cut in one.lowered), key=msgspec.structs.astuple)
    highest = list({(cut.metric, cut.value): cut for cut in cuts}.values())
    return BackdatingResult(
        lowered=highest[: limits.BACKDATED_RATES_LISTED_MAX],
        lowered_count=max(len(highest), *(one.lowered_count for one in results)),
        accounts=sum(one.accounts for one in results),
        amount=int128.to_bytes(sum(int128.from_bytes(one.amount) for one in results)),
        closed_bills=sum(one.closed_bills for one in results),
        erased_accounts=sum(one.erased_accounts for one in results),
        raised=sorted({code for one in results for code in one.raised}),
        decimals=results[0].decimals,
        is_new=any(one.is_new for one in results),
    )
