"""Deliberate defects on the way of a call: in the SDK, in gateways, and between the stores' answers.

The calls' profile must notice each.
"""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import msgspec
from msgspec.structs import replace

from tallymark.events import calls
from tallymark.events.unresolved import UnresolvedEvents
from tallymark.history import explanations
from tallymark.limits.unanswered_takes import UnansweredTakes
from tallymark_ingest.history import load_versions
from tallymark_ingest.ingestion import gateway
from tallymark_node.backup import cuts
from tallymark_protocol.messages import PartitionFailure
from tallymark_store.engine import ledger_keeper
from tallymark_store.ledger import Ledger
from tallymark_store.ledger.storage.pending_events import PendingEvents
from tallymark_store.ledger.storage.tables import Tables
from tallymark_store.ledger.updates import draws, recount_records
from tallymark_store.partition.judged_state import JudgedState
from tallymark_store.partition.partition import Partition

from ..mutation import Mutation, Patch
from ..stores.mutations import answer_before_commit
from .simulation import Options


def _count_repeats_anew() -> list[Patch]:
    return [(UnresolvedEvents, "claim", lambda _self, _event: None)]


def _take_silence_for_refusal() -> list[Patch]:
    def failure(partition: int, count: int, error: Any, not_stored: bool = True) -> PartitionFailure:
        return PartitionFailure(partition, count, error, not_stored)

    return [(gateway, "PartitionFailure", failure)]


def _forget_chunks_at_takeover() -> list[Patch]:
    original = Partition.judge_logged

    def judge_logged(self: Any, meta: Any, body: Any, columns: Any) -> None:
        with mock.patch.object(self.judged.windows, "insert"):
            original(self, meta, body, columns)

    return [(Partition, "judge_logged", judge_logged)]


def _settle_in_pieces() -> list[Patch]:
    return [(calls, "FLAG_TOGETHER", 0)]


def _charge_whom_it_refused() -> list[Patch]:
    return [(UnansweredTakes, "refuse", lambda *_: None)]


def _apply_the_newest_version() -> list[Patch]:
    return [(load_versions, "to_apply", lambda load, _code: load.staged_code or load.code)]


def _lend_one_after_the_other() -> list[Patch]:
    original = cuts.Cutter._pin

    async def ask(self: Any, number: int, *where: Any) -> Any:
        await asyncio.sleep(0.1 * number)
        return await original(self, number, *where)

    return [(cuts.Cutter, "_pin", ask)]


def _add_up_two_answers() -> list[Patch]:
    """Take the total of an explanation from another answer than its lines."""
    original = explanations.explain

    async def explain(client: Any, account: Any, metric: str, period: Any, *, timeout: float | None) -> Any:
        usage = await client.query(account, metric, period, timeout=timeout)
        found = await original(client, account, metric, period, timeout=timeout)
        return msgspec.structs.replace(found, value=usage.value)

    return [(explanations, "explain", explain)]


def _mix_receipts_up() -> list[Patch]:
    """Give each of two callers the receipt of the other, where both get one in the same turn."""
    original = gateway.Gateway.take_answers

    def take_answers(self: Any) -> Any:
        answers = original(self)
        for number in range(0, len(answers) - 1, 2):
            one, other = answers[number : number + 2]
            if one.kind == other.kind:
                answers[number : number + 2] = replace(one, body=other.body), replace(other, body=one.body)
        return answers

    return [(gateway.Gateway, "take_answers", take_answers)]


def _post_again_after_takeover() -> list[Patch]:
    """Have only the leader that writes a record of postings know that they are posted."""
    original = JudgedState.apply_logged, JudgedState.apply_run

    def forgetful(method: Any) -> Any:
        def take(self: Any, *arguments: Any) -> None:
            with mock.patch.object(PendingEvents, "record_written"):
                method(self, *arguments)

        return take

    return [(JudgedState, method.__name__, forgetful(method)) for method in original]


def _keep_lost_months() -> list[Patch]:
    original = Tables.roll_back

    def roll_back(self: Tables, applied: int) -> None:
        kept = self.months.copy()
        original(self, applied)
        for field in ("included", "over"):
            self.months[field] = kept[field][: len(self.months)]

    return [(Tables, "roll_back", roll_back)]


def _arm_by_voids() -> list[Patch]:
    original = draws.check_alerts

    def check_alerts(*arguments: Any, **_: Any) -> None:
        original(*arguments, rearms=True)

    return [(draws, "check_alerts", check_alerts)]


def _wait_for_an_event() -> list[Patch]:
    return [(ledger_keeper, "due_alert_check", lambda *_: None)]


def _bill_voided_overage() -> list[Patch]:
    original = recount_records.apply_recount

    def apply_recount(ledger: Ledger, place: int, recount: Any, offset: int, append_ns: int) -> None:
        pending_events = [(time_ns, value) for time_ns, value in recount.overage if value > 0]
        original(ledger, place, replace(recount, overage=pending_events), offset, append_ns)

    return [(recount_records, "apply_recount", apply_recount)]


_PLANS = Options(scripts=("events",), count=1, plans=True, backup=False, copies=False)
_PLANS_WITH_FAILOVERS = replace(_PLANS, stores=3, kinds=("isolate", "end_lease", "cut_one_way"))

ALL = [
    Mutation(
        "post_again_after_takeover",
        "overage and alerts are stored once",
        _PLANS_WITH_FAILOVERS,
        _post_again_after_takeover,
    ),
    Mutation(
        "keep_lost_months",
        "a month has no usage of records that were never committed",
        _PLANS_WITH_FAILOVERS,
        _keep_lost_months,
    ),
    Mutation("arm_by_voids", "a void repeats no alert", _PLANS, _arm_by_voids),
    Mutation("wait_for_an_event", "credits that expire raise their alert", _PLANS, _wait_for_an_event),
    Mutation("bill_voided_overage", "voided overage leaves the invoice", _PLANS, _bill_voided_overage),
    Mutation("count_repeats_anew", "events that are passed again count once", Options(), _count_repeats_anew),
    Mutation(
        "take_silence_for_refusal",
        "a leader that doesn't answer may have stored the events",
        Options(),
        _take_silence_for_refusal,
    ),
    Mutation(
        "forget_chunks_at_takeover",
        "a new leader knows the chunks of its log",
        Options(scripts=("events",), stores=3, kinds=("kill", "end_lease")),
        _forget_chunks_at_takeover,
    ),
    Mutation(
        "answer_before_commit",
        "events are committed before the answer",
        Options(stores=3, kinds=("isolate",)),
        answer_before_commit,
    ),
    Mutation(
        "settle_in_pieces",
        "a settlement has all of its usage or none",
        Options(scripts=("holds",)),
        _settle_in_pieces,
    ),
    Mutation(
        "charge_whom_it_refused",
        "whoever was told no is not charged",
        Options(scripts=("refusals",)),
        _charge_whom_it_refused,
    ),
    Mutation(
        "apply_the_newest_version",
        "a load counts as the caller has filled it",
        Options(scripts=("staged loads",), names=False),
        _apply_the_newest_version,
    ),
    Mutation(
        "lend_one_after_the_other",
        "the partitions of a backup are of one moment",
        Options(scripts=("events",), faults=False, backup=True, has_one_moment=True, count=150),
        _lend_one_after_the_other,
    ),
    Mutation(
        "mix_receipts_up",
        "each caller gets the receipt of its own events",
        Options(scripts=("events", "takes")),
        _mix_receipts_up,
    ),
    Mutation(
        "add_up_two_answers",
        "the lines of an explanation add up to its total",
        Options(scripts=("corrections",)),
        _add_up_two_answers,
    ),
]
