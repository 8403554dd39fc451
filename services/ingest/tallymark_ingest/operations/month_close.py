"""The steps that close a month's bills; a query node executes each step.

A closing of all accounts then makes the roll-forwards up to that month final.

Other operations on the same accounts run before or after.
"""

from __future__ import annotations

import logging
from typing import Final

import msgspec

from tallymark import internal
from tallymark_ingest.operations.run import Outcome, Run
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, TallymarkError
from tallymark_protocol.messages import (
    BillsPage,
    BillsReview,
    CloseRequest,
    ClosingEnd,
    ClosingResult,
    ClosingStep,
    RollForwardClosed,
    RollForwardClosing,
)
from tallymark_protocol.periods.bill_periods import month_bounds, month_name
from tallymark_protocol.periods.boundaries import DAY_NS

_log = logging.getLogger(__name__)

_STEP_S: Final = 30.0
_UNANSWERED_MAX: Final = 1_000  # after which a closing gives up
_NAMED_MAX: Final = 20  # of these, whose reasons the operation keeps


class _State(msgspec.Struct, frozen=True):
    ended_ns: int
    offsets: dict[int, int]  # by partition, from which on it flags what reaches into the month
    partition: int = -1  # whose bills are next; -1: the adjustments have yet to be made
    after: int = -1
    skipped: list[int] = []  # accounts of this partition
    has_calendar: bool = True
    result: ClosingResult = ClosingResult(is_new=False)
    began_ns: dict[int, int] = {}  # as in ClosingStep
    is_paged: bool = False  # whether only the partition's last step is left
    cursor: str = ""  # of the roll-forwards, which follow the bills of all partitions


async def close(run: Run, request: CloseRequest) -> Outcome:
    """Close the bills of one partition after the other, or those of one account."""
    client, count, account = run.client, run.partitioning.partition_count, request.account_id
    state = run.saved(_State)
    if state is None or (account is None and len(state.offsets) != count):  # or the cluster has moved
        ended_ns = run.record.entry.requested_ns
        ended_ns = (ended_ns // DAY_NS - request.days) * DAY_NS if request.days else ended_ns
        if ended_ns <= month_bounds(request.month).start_ns:
            raise InvalidRequestError(f"no bill of {month_name(request.month)} has ended yet")
        begun = await _step(run, ClosingStep("begin", request.month, ended_ns, account))
        state = await run.save(_State(ended_ns, begun.offsets, began_ns=_began_ns(state, begun, count)))
    if state.partition < 0:
        await internal.query(
            client, BillsReview(account, operation=run.record.entry.name), BillsPage, _STEP_S
        )
        state = await run.save(msgspec.structs.replace(state, partition=0))
    while state.partition < (count if account is None else 1):
        run.advance(state.partition * 100 + (state.after + 1) * 100 // 2**64, count * 100)
        if state.is_paged:
            if account is None:
                await run.save(state)  # after the last step, a page would list the empty bills as closed
            state = await _end_partition(run, request, state)
        else:
            step = ClosingStep(
                "page",
                request.month,
                state.ended_ns,
                account,
                state.partition,
                state.after,
                began_ns=state.began_ns,
            )
            state = _with_page(state, await _step(run, step))
        run.note(state)
        run.heartbeat()
    if account is None:
        state = await _close_roll_forwards(run, request, state)
    return _outcome(request, state.result)


async def _close_roll_forwards(run: Run, request: CloseRequest, state: _State) -> _State:
    """Make the roll-forwards final. A damaged file or an upgrade leaves them to the next closing."""
    while True:
        step = RollForwardClosing(request.month, state.ended_ns, state.cursor)
        try:
            done: RollForwardClosed = await internal.query(run.client, step, RollForwardClosed, _STEP_S)
        except TallymarkError as error:
            if error.code not in {ErrorCode.PARTITION_DAMAGED, ErrorCode.MALFORMED}:
                raise
            _log.warning("the roll-forward of %s stays open: %s", month_name(request.month), error.message)
            return state
        result = msgspec.structs.replace(state.result, is_new=state.result.is_new or done.is_new)
        state = msgspec.structs.replace(state, result=result, cursor=done.cursor)
        if not done.cursor:
            return state
        run.note(state)
        run.heartbeat()


def _began_ns(before_move: _State | None, begun: ClosingResult, count: int) -> dict[int, int]:
    """Return by partition when the closing has begun. The successors of a partition go on with its log."""
    if before_move is None or len(before_move.began_ns) != len(before_move.offsets):
        return begun.began_ns
    return {one: before_move.began_ns[one % len(before_move.offsets)] for one in range(count)}


def _with_page(state: _State, page: ClosingResult) -> _State:
    known = state.result
    if len(known.unanswered) + len(page.unanswered) > _UNANSWERED_MAX:
        raise InvalidRequestError(
            f"more than {_UNANSWERED_MAX:,} bills can't be computed, for example: {page.unanswered[0].reason}"
        )
    # The coordinator keeps no names of accounts.
    unanswered = [
        msgspec.structs.replace(one, account="", reason=one.reason if number < _NAMED_MAX else "")
        for number, one in enumerate(page.unanswered, len(known.unanswered))
    ]
    result = ClosingResult(
        known.closed + page.closed,
        known.closed_before + page.closed_before,
        known.running + page.running,
        known.unanswered + unanswered,
        has_calendar=known.has_calendar and page.has_calendar,
        is_new=known.is_new or page.is_new,
    )
    return msgspec.structs.replace(
        state,
        after=-1 if page.after is None else page.after,
        skipped=state.skipped + [one.account_id for one in page.unanswered],
        has_calendar=state.has_calendar and page.has_calendar,
        result=result,
        is_paged=page.after is None,
    )


async def _end_partition(run: Run, request: CloseRequest, state: _State) -> _State:
    result = state.result
    if request.account_id is None:
        end = ClosingEnd(
            request.month, state.ended_ns, state.has_calendar, state.skipped, state.offsets[state.partition]
        )
        ended = await _step(
            run, ClosingStep("end", request.month, state.ended_ns, None, state.partition, end=end)
        )
        result = msgspec.structs.replace(result, is_new=result.is_new or (ended.is_new and not request.days))
    return _State(state.ended_ns, state.offsets, state.partition + 1, result=result, began_ns=state.began_ns)


def _outcome(request: CloseRequest, result: ClosingResult) -> Outcome:
    if request.account_id is not None and not request.days:
        for one in result.unanswered:
            raise InvalidRequestError(one.reason)
        if not result.closed and not result.closed_before:
            name = month_name(request.month)
            raise InvalidRequestError(
                f"the account's bill of {name} hasn't ended yet"
                if result.running
                else f"no period of the account ends in {name}"
            )
    return Outcome(result.is_new or bool(result.unanswered), result)


async def _step(run: Run, step: ClosingStep) -> ClosingResult:
    found: ClosingResult = await internal.query(
        run.client, msgspec.structs.replace(step, operation=run.record.entry.name), ClosingResult, _STEP_S
    )
    return found
