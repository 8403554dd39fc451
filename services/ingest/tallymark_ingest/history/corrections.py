"""Forwards calls about corrections and adjustments to the leaders of their partitions.

An event's place or an adjustment's id from before a move names a partition of the old cluster. Such a call
goes to the successor partition.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

import msgspec

from tallymark_ingest.accounts.names import Ask
from tallymark_ingest.history.loads import LoadAdmin
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import (
    AdjustmentLine,
    AdjustmentList,
    AdjustmentSettle,
    AdjustmentsPage,
    CorrectionCall,
    CorrectionEffect,
    CorrectionList,
    CorrectionPreview,
    CorrectionsPage,
    Message,
    StoreCorrections,
)
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.corrections import check_terms, subject_of
from tallymark_protocol.rules.joins import Joins
from tallymark_protocol.values.partitions import Partitioning


async def pass_on(
    call: CorrectionCall,
    partitioning: Partitioning,
    ask_leader: Ask,
    loads: LoadAdmin,
    covered: frozenset[str] | None,
    joins: Joins,
) -> Message:
    """Return the leader's answer.

    Args:
        call: names the partition.
        partitioning: of the cluster.
        ask_leader: asks a partition's leader for an answer of a type.
        loads: knows the derived metrics.
        covered: the only metrics that the caller's key covers; None: all.
        joins: of accounts, whose adjustments a review makes.

    Raises:
        InvalidRequestError: there is no such partition, or the terms break a rule.
    """
    if not 0 <= call.partition < partitioning.partition_count:
        raise InvalidRequestError(f"there is no partition {call.partition}")
    _, account = subject_of(call)
    if isinstance(call, CorrectionPreview) and account is not None:
        _check_names_one_partition(call.terms.until, partitioning.partitions_of(account))
    if partitioning.moves and account is not None:
        call = _at_present_partition(call, partitioning, account)
    elif partitioning.moves and isinstance(call, AdjustmentSettle):
        return await _settle_anywhere(call, partitioning, ask_leader)
    if not isinstance(call, CorrectionPreview):
        kind = CorrectionsPage if isinstance(call, CorrectionList) else AdjustmentsPage
        page: Message = await ask_leader(call.partition, StoreCorrections(call), kind)
        if isinstance(page, AdjustmentsPage) and covered is not None:  # such a key reads no plans
            lines = [msgspec.structs.replace(one, plans=[]) for one in page.adjustments]
            page = msgspec.structs.replace(page, adjustments=lines)
        return page
    check_terms(call.terms, is_preview=type(call) is CorrectionPreview)
    if account is None and type(call) is not CorrectionPreview:
        _check_names_successors(call.terms.until, partitioning)
    derived = list(await loads.derived_metrics(call.terms.metric_code))
    joined = [
        (one, term.since, term.until)
        for one in sorted(joins.accounts if account is None else joins.accounts & {account})
        if partitioning.partition_of(one) == call.partition
        for term in joins.terms_of(one)
    ]
    effect: CorrectionEffect = await ask_leader(
        call.partition, StoreCorrections(call, derived, joined), CorrectionEffect
    )
    return covered_effect(effect, covered)


def covered_effect(effect: CorrectionEffect, covered: frozenset[str] | None) -> CorrectionEffect:
    """Return an effect without the metrics that a key doesn't cover; None: it covers all."""
    if covered is None:
        return effect
    changes = [change for change in effect.changes if change.metric_code in covered]
    return msgspec.structs.replace(
        effect,
        changes=changes,
        change_count=effect.change_count - len(effect.changes) + len(changes),
        uncorrected=[code for code in effect.uncorrected if code in covered],
    )


def _at_present_partition(call: CorrectionCall, partitioning: Partitioning, account: int) -> CorrectionCall:
    """Return a call about one account for the partition that has the account now."""
    present = partitioning.partition_of(account)
    if call.partition == present or call.partition not in partitioning.lineage(present):
        return call
    if not isinstance(call, CorrectionPreview) or call.partition not in call.terms.until:
        return msgspec.structs.replace(call, partition=present)
    terms = msgspec.structs.replace(call.terms, until={present: call.terms.until[call.partition]})
    return msgspec.structs.replace(call, partition=present, terms=terms)


def _check_names_one_partition(until: Mapping[int, int], partitions: list[int]) -> None:
    """Refuse one account's terms unless they name exactly one of its partitions; others lack its events."""
    if until and len(until.keys() & partitions) != 1:
        raise InvalidRequestError("`until` must come from a preview of the same selection of events")


def _check_names_successors(until: Mapping[int, int], partitioning: Partitioning) -> None:
    """Refuse the terms of all accounts from before a move.

    Their caller asks the heirs (`values.partitions`), and leaves the other successors out.
    """
    for move in partitioning.moves:
        if until and all(
            0 <= partition < move.partition_count and not move.precedes(partition, end - 1)
            for partition, end in until.items()
        ):
            raise InvalidRequestError(
                "the cluster has moved to more partitions meanwhile: call again, with a new preview unless "
                "the correction is listed"
            )


async def _settle_anywhere(call: AdjustmentSettle, partitioning: Partitioning, ask_leader: Ask) -> Message:
    """Settle adjustments in the partitions that have them now.

    An unknown id is refused before any is settled.
    """
    holders: dict[str, int] = {}
    for partition in partitioning.successors(call.partition):
        holders |= dict.fromkeys(await _ids_in(partition, call.metric_code, ask_leader), partition)
    ids: defaultdict[int | None, list[str]] = defaultdict(list)
    for name in call.ids:
        ids[holders.get(name)].append(name)
    settled: list[AdjustmentLine] = []
    for holder in sorted(ids, key=lambda holder: holder is not None):
        part = msgspec.structs.replace(
            call, partition=call.partition if holder is None else holder, ids=ids[holder]
        )
        page: AdjustmentsPage = await ask_leader(part.partition, StoreCorrections(part), AdjustmentsPage)
        settled += page.adjustments
    return AdjustmentsPage(settled)


async def _ids_in(partition: int, metric_code: str, ask_leader: Ask) -> list[str]:
    """Return the ids of all adjustments of a metric in a partition, as far as they aren't lost."""
    call, found = AdjustmentList(partition, metric_code, None, needed_since_ns=TIME_END_NS), []
    while True:
        page: AdjustmentsPage = await ask_leader(partition, StoreCorrections(call), AdjustmentsPage)
        found += [one.id for one in page.adjustments]
        if not page.cursor:
            return found
        call = msgspec.structs.replace(call, cursor=page.cursor)
