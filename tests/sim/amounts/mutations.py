"""Deliberate defects of amounts over time.

The profile `amounts` must notice each, by the rule that the defect breaks.
"""

from __future__ import annotations

from typing import Any

from tallymark_protocol.periods.account_months import AccountMonths
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.calls import threshold_watch
from tallymark_store.fold import snapshots
from tallymark_store.fold.erased_accounts import NO_ENDS
from tallymark_store.partition import sealed_changes
from tallymark_store.partition.judged_state import JudgedState
from tallymark_store.queries.time_weighted_totals import Component

from ..calls.simulation import Options
from ..mutation import Mutation, Patch

KILLS = Options(kinds=("kill", "kill_all"))


def _lose_amounts_at_a_checkpoint() -> list[Patch]:
    return [(snapshots, "_decode_amount_times", lambda _: (NO_ENDS, TIME_END_NS))]


def _store_a_repeat_after_a_failover() -> list[Patch]:
    return [(JudgedState, "_remember_logged_ids", lambda *_: None)]


def _refuse_late_changes() -> list[Patch]:
    return [(sealed_changes, "retime_sealed_changes", lambda *_: None)]


def _count_late_changes_from_their_arrival() -> list[Patch]:
    return [(AccountMonths, "open_since", lambda _months, _schema, _zone, sealing_ns: sealing_ns)]


def _add_voided_changes() -> list[Patch]:
    return [(Component, "sign", 1)]


def _wait_for_an_event() -> list[Patch]:
    original = threshold_watch.check_thresholds

    def due_totals(*args: Any, **terms: Any) -> Any:
        return original(*args, **terms)._replace(next_ns=TIME_END_NS)

    return [(threshold_watch, "check_thresholds", due_totals)]


ALL = [
    Mutation("lose_amounts_at_a_checkpoint", "AMOUNT-", KILLS, _lose_amounts_at_a_checkpoint),
    Mutation("store_a_repeat_after_a_failover", "AMOUNT-1", KILLS, _store_a_repeat_after_a_failover),
    Mutation("refuse_late_changes", "AMOUNT-2", Options(), _refuse_late_changes),
    Mutation(
        "count_late_changes_from_their_arrival", "AMOUNT-2", Options(), _count_late_changes_from_their_arrival
    ),
    Mutation("add_voided_changes", "AMOUNT-1", Options(), _add_voided_changes),
    Mutation("wait_for_an_event", "AMOUNT-3", Options(), _wait_for_an_event),
]
