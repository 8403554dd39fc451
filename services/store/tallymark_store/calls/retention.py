"""Handles calls about retention at the partition's leader (ADR 52).

A gateway decides for the whole cluster (`tallymark_ingest.history.retention`). The leader reports what its
partition still needs, and checks that again, with its own settings and clock, before it writes a record.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from tallymark_framing.turns import Turns
from tallymark_protocol.messages import (
    ClosingEnd,
    Hold,
    HorizonsSet,
    LoadsCheck,
    PartitionRetention,
    StoreRetention,
)
from tallymark_protocol.periods.bill_periods import month_name, month_number
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.retention import NOTICE_NS, Retention, horizons_by_age
from tallymark_runtime.server.handlers import handles
from tallymark_store.calls.leader_parts import LeaderParts
from tallymark_store.fold.billing.late_events import earliest_load_event_ns
from tallymark_store.fold.retention import used_months
from tallymark_store.fold.rules import V13_RETENTION, AnnounceHorizons, DeleteMonths
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.unreadable_months import check_change


class RetentionCalls:
    """Answers each `StoreRetention`, by this store's `retention` settings.

    `ask_checkpoint` requests a partition's checkpoint, which removes the files of deleted months.
    """

    def __init__(
        self, parts: LeaderParts, retention: Retention, ask_checkpoint: Callable[[int], None]
    ) -> None:
        self._parts = parts
        self._store = parts.store
        self._retention = retention
        self._ask_checkpoint = ask_checkpoint

    @handles
    async def answer(self, asked: StoreRetention) -> PartitionRetention:
        """Answer a call.

        Raises:
            InvalidRequestError: a load has events that retention has sealed.
            UnavailableError: this store doesn't lead the partition.
        """
        partition, call = self._store.serving(asked.partition), asked.call
        if isinstance(call, HorizonsSet):
            async with self._parts.corrections.locked(partition):
                self._set_horizons(partition, call)
                await self._parts.corrections.wait_folded(partition)
            return self._horizons_result(partition)
        await self._store.wait_applied(partition)
        if isinstance(call, LoadsCheck):
            _check_loads_unsealed(partition, call)
            return self._horizons_result(partition)
        first_ns = partition.fold.rules.horizons.daily_start_ns
        if not first_ns and any(self._retention):
            first_ns = await self._earliest_data_ns(partition)
        used = await self._used_months(partition) if any(self._retention) else []
        self._store.serving(asked.partition)
        members = self._store.replicas[asked.partition].membership.members
        closings = partition.fold.bills.closed.closings
        return msgspec.structs.replace(
            self._horizons_result(partition),
            first_ns=first_ns,
            used=used,
            closed=[month for month, own in closings.items() if any(one.end.has_calendar for one in own)],
            finished=[
                month
                for month, own in closings.items()
                if any(one.includes(ClosingEnd(month, TIME_END_NS, True, [], 0)) for one in own)
            ],
            holds=list(_holds_of(partition)),
            stores=[member.node_id for member in members],
        )

    def _horizons_result(self, partition: Partition) -> PartitionRetention:
        rules = partition.fold.rules
        due_ns = rules.announced_ns + NOTICE_NS
        return PartitionRetention(rules.horizons, rules.announced, due_ns, self._store.clock.now_ns())

    async def _used_months(self, partition: Partition) -> list[int]:
        async with self._store.folding.lock_totals(partition) as run:
            return await run(partial(used_months, partition.fold.state))

    async def _earliest_data_ns(self, partition: Partition) -> int:
        """Return a lower bound on the times of the partition's events and subscriptions."""
        first_ns, turns = self._parts.reads.of(partition).first_event_ns(), Turns()
        subscriptions = partition.judged.ledger.subscriptions
        for account in subscriptions.accounts:
            timelines = subscriptions.of(account).values()
            first_ns = min([first_ns, *(phases[0].start_ns for phases in timelines if phases)])
            await turns.step()
        return first_ns

    def _set_horizons(self, partition: Partition, call: HorizonsSet) -> None:
        """Write the record that announces new horizons or deletes the months before them, if that is allowed.

        The caller learns the outcome from the horizons in the response.
        """
        rules, now_ns = partition.judged.rules, self._store.clock.now_ns()
        wanted, before = (
            call.horizons.later(rules.horizons),
            rules.horizons if call.deletes else rules.announced,
        )
        allowed = horizons_by_age(self._retention, now_ns).later(before)
        if call.deletes:
            allowed = allowed.earlier(rules.announced if now_ns >= rules.announced_ns + NOTICE_NS else before)
        until_ns = wanted.needed_until(before)
        is_held = any(hold.since_ns < until_ns for hold in _holds_of(partition))
        if wanted == before or wanted.earlier(allowed) != wanted or is_held:
            return
        change = DeleteMonths(wanted) if call.deletes else AnnounceHorizons(wanted)
        self._store.control_records.append_rules(partition, change)
        if call.deletes:
            self._ask_checkpoint(partition.partition)


def _holds_of(partition: Partition) -> Iterator[Hold]:
    """Yield the holds on a partition's old months, except open bills, which the gateway checks."""
    rules, fold = partition.judged.rules, partition.fold
    if rules.version < V13_RETENTION:
        yield Hold(0, "a store runs an older release: finish the upgrade")
    if rules.restored_ns >= 0:
        yield Hold(
            0, "the data was restored: run `tallymark cluster end-restore` once everything is sent again"
        )
    if fold.bills.closed.pages:
        yield Hold(0, "the closed bills of an earlier release are still moving to files")
    adjustments = (one for _, one in fold.corrections.adjustments.values() if one.settlement is None)
    if (oldest := min(adjustments, key=lambda one: one.change.start_ns, default=None)) is not None:
        month = month_name(month_number(oldest.change.end_ns - 1))
        yield Hold(
            oldest.change.start_ns,
            f"the adjustment {oldest.id} of {month} is open: close the next bill, or run `tallymark bills "
            "settle`",
        )
    flags = fold.bills.flags
    due = [
        one.flag.since_ns
        for one in (flags.of_all, *map(flags.accounts.__getitem__, flags.due_accounts))
        if one.is_due
    ]
    if due:
        # Reviews skip the bills that an earlier deletion has sealed.
        since_ns = max(min(due), rules.horizons.sealed_ns)
        yield Hold(
            since_ns,
            f"closed bills from {month_name(month_number(since_ns))} on wait for their adjustments: "
            "run `tallymark bills adjustments`",
        )
    for one in fold.corrections:
        if one.times is not None and (not one.is_finished or len(one.due)):
            yield Hold(one.times[0], f"the correction {one.terms.name!r} is incomplete: repeat or revert it")


def _check_loads_unsealed(partition: Partition, call: LoadsCheck) -> None:
    fold = partition.fold
    for slot in map(fold.schemas.slot_of, call.versions):
        if slot >= 0:
            since_ns = earliest_load_event_ns(fold.bills.flags, fold.schemas, fold.rules, slot)
            check_change(partition, since_ns, f"the load {call.name!r}", None)
