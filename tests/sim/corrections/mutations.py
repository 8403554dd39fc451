"""Deliberate defects of corrections. The profile `corrections` must notice each."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from tallymark_store.corrections import plans, work
from tallymark_store.corrections.event_reader import EventReader
from tallymark_store.corrections.metrics import AffectedMetrics
from tallymark_store.fold import Fold
from tallymark_store.fold.billing.corrections import NO_OFFSETS, Corrections
from tallymark_store.ledger import Ledger
from tallymark_store.queries.scan.raw_totals import TotalsScan

from ..calls.simulation import Options
from ..mutation import Mutation, Patch
from .simulation import DEATHS_IN_AMENDMENTS

_QUIET = Options(faults=False, backup=False)


def _cover_later_events() -> list[Patch]:
    original = work.CorrectionRun._apply

    async def apply(self: Any, reader: Any, known: Any) -> Any:
        self._terms = replace(self._terms, until=dict.fromkeys(self._terms.until, reader.end))
        return await original(self, reader, known)

    return [(work.CorrectionRun, "_apply", apply)]


def _put_back_what_others_cover() -> list[Patch]:
    original = plans.Planner.plan_revert

    def reverted(self: Any, correction: Any, *more: Any) -> Any:
        self._corrections = Corrections({(0, ""): correction}, self._corrections.excluded)
        return original(self, correction, *more)

    return [(plans.Planner, "plan_revert", reverted)]


def _subtract_voided_events_again() -> list[Patch]:
    async def voided(_self: Any, _window: Any) -> set[int]:
        return set()

    return [(EventReader, "voided_offsets", voided)]


def _lose_events_that_came_during_the_recount() -> list[Patch]:
    return [(TotalsScan, "extend", lambda _self, _end: None)]


def _leave_sets_as_they_are() -> list[Patch]:
    original = Fold._overwrite_cells
    return [(Fold, "_overwrite_cells", lambda self, cells, members: original(self, cells, members[:0]))]


def _change_sealed_totals() -> list[Patch]:
    return [(AffectedMetrics, "is_sealed", lambda _self, _slot, _account, _time_ns: False)]


def _forget_corrections_at_a_checkpoint() -> list[Patch]:
    original = Corrections.decoded
    return [(Corrections, "decoded", lambda data: replace(original(data), excluded=NO_OFFSETS))]


def _lose_amended_events_at_a_failover() -> list[Patch]:
    async def store_due(self: Any, reader: Any, correction: Any) -> None:
        replaced = work.packed([(offset, -1) for offset in correction.due.tolist()])
        step = work.Step(correction.uid, correction.terms, is_last=correction.is_finished, replaced=replaced)
        self._store.control_records.append_correction(self._partition, step)

    return [(work.CorrectionRun, "_store_missing_replacements", store_due)]


def _adjust_nothing_after_a_seal() -> list[Patch]:
    original = work.CorrectionRun._with_adjustments

    async def with_adjustments(self: Any, *arguments: Any) -> Any:
        link, events = await original(self, *arguments)
        return replace(link, adjustments=[]), events

    return [(work.CorrectionRun, "_with_adjustments", with_adjustments)]


def _use_nothing_up_again() -> list[Patch]:
    original = Ledger.apply_correction
    return [
        (
            Ledger,
            "apply_correction",
            lambda self, step, *more: original(
                self, replace(step, charged=b"") if step.is_revert else step, *more
            ),
        )
    ]


ALL = [
    Mutation(
        "cover_later_events", "a correction covers no event after its preview", _QUIET, _cover_later_events
    ),
    Mutation(
        "put_back_what_others_cover",
        "an event is out while any correction covers it",
        _QUIET,
        _put_back_what_others_cover,
    ),
    Mutation(
        "subtract_voided_events_again",
        "a voided event is subtracted once",
        _QUIET,
        _subtract_voided_events_again,
    ),
    Mutation(
        "lose_events_that_came_during_the_recount",
        "a recount has every event below its record",
        _QUIET,
        _lose_events_that_came_during_the_recount,
    ),
    Mutation(
        "leave_sets_as_they_are", "a set loses the values of voided events", _QUIET, _leave_sets_as_they_are
    ),
    Mutation("change_sealed_totals", "a sealed total stays", _QUIET, _change_sealed_totals),
    Mutation(
        "forget_corrections_at_a_checkpoint",
        "a checkpoint knows the events that are out",
        Options(backup=True, faults=False),
        _forget_corrections_at_a_checkpoint,
    ),
    Mutation(
        "lose_amended_events_at_a_failover",
        "amended events are stored after a failover",
        DEATHS_IN_AMENDMENTS,
        _lose_amended_events_at_a_failover,
    ),
    Mutation(
        "adjust_nothing_after_a_seal",
        "an adjustment stands for amended events that a seal has refused",
        DEATHS_IN_AMENDMENTS,
        _adjust_nothing_after_a_seal,
    ),
    Mutation(
        "use_nothing_up_again",
        "events that are put back use their grants again",
        _QUIET,
        _use_nothing_up_again,
    ),
]
