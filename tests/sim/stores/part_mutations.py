"""Deliberate defects of parts: each breaks a rule by which totals can be put right, and the simulator must
notice it.
"""

from __future__ import annotations

from typing import Any

import msgspec

from tallymark_protocol.definitions.metrics import Part, decode_record
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.engine import control_records
from tallymark_store.fold import snapshots
from tallymark_store.fold.metrics import parts as fold_parts
from tallymark_store.queries import account_totals, reads
from tallymark_store.queries.totals_with_parts import NetTotals

from ..mutation import Mutation, Patch
from .simulation import Options

_OPTIONS = Options(kinds=("kill", "storm", "end_lease"), mean_ms=300, parts=True)


def _reopen_sealed_periods() -> list[Patch]:
    original = fold_parts.next_version_parts

    def switched(known: list[Part], counting: list[Part], *_: int) -> list[Part]:
        return original(known, counting, 0)

    return [(control_records, "next_version_parts", switched)]


def _count_whatever_counts_once() -> list[Patch]:
    original = fold_parts.next_version_parts

    def switched(known: list[Part], counting: list[Part], *times: int) -> list[Part]:
        uids = {part.uid for part in counting}
        return original(known, counting + [part for part in known if part.uid not in uids], *times)

    return [(control_records, "next_version_parts", switched)]


def _forget_ended_parts() -> list[Patch]:
    def switched(_: list[Part], counting: list[Part], open_ns: int, *_more: int) -> list[Part]:
        return [msgspec.structs.replace(part, spans=[open_ns, TIME_END_NS]) for part in counting]

    return [(control_records, "next_version_parts", switched)]


def _add_what_is_subtracted() -> list[Patch]:
    original = NetTotals.add

    def add(self: NetTotals, stats: Any, *, subtracts: bool) -> None:
        original(self, stats, subtracts=False)

    return [(NetTotals, "add", add)]


def _lose_parts_in_checkpoints() -> list[Patch]:
    def decode(data: bytes) -> Any:
        return msgspec.structs.replace(decode_record(data), parts=[])

    return [(snapshots, "shared_record", decode)]


def _count_parts_at_all_times() -> list[Patch]:
    def clipped(buckets: list[tuple[int, int]], _: list[int]) -> tuple[list[tuple[int, int]], list[int]]:
        return list(buckets), list(range(len(buckets)))

    return [(module, "clipped", clipped) for module in (account_totals, reads)]


ALL = [
    Mutation("reopen_sealed_periods", "a sealed period keeps its parts", _OPTIONS, _reopen_sealed_periods),
    Mutation("count_for_ever", "a reverted part counts no more", _OPTIONS, _count_whatever_counts_once),
    Mutation("forget_ended_parts", "a sealed period keeps parts that ended", _OPTIONS, _forget_ended_parts),
    Mutation("add_voids", "voided events are subtracted", _OPTIONS, _add_what_is_subtracted),
    Mutation("lose_parts", "checkpoints have the parts", _OPTIONS, _lose_parts_in_checkpoints),
    Mutation("count_always", "a part counts in its time", _OPTIONS, _count_parts_at_all_times),
]
