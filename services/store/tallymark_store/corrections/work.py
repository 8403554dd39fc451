"""Drives one correction at the leader of a partition. Read `CorrectionRun` from top to bottom.

Appends continue during the run. The run restarts if they invalidate its plan: when a selected event is
voided, a metric changes, or a period is sealed. An interrupted run resumes with the accounts that have no
step yet.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from tallymark_protocol import limits
from tallymark_protocol.chunks.events import encode_events
from tallymark_protocol.chunks.payload import payload_of_chunk
from tallymark_protocol.definitions.loads import BACKFILL_PREFIX
from tallymark_protocol.definitions.voids import id_of_amended
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, Reason, UnavailableError
from tallymark_protocol.messages import (
    CorrectionApply,
    CorrectionEffect,
    CorrectionPreview,
    CorrectionRevert,
    CorrectionTerms,
    EventRecord,
    TotalChange,
)
from tallymark_protocol.model import Draw
from tallymark_protocol.periods.bill_periods import bill_at
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.rules.corrections import check_same, reverted_error
from tallymark_protocol.rules.joins import Bounds, Term
from tallymark_protocol.totals.bill_lines import spans_periods
from tallymark_store.corrections.event_reader import EventReader, StoreReads, common_account, time_range_of
from tallymark_store.corrections.leadership import check_generation
from tallymark_store.corrections.legacy_void_reverts import with_billed_events
from tallymark_store.corrections.metrics import AffectedMetrics, SlotEvent
from tallymark_store.corrections.plans import (
    AccountChange,
    CorrectionPlan,
    LedgerEffects,
    Planner,
    offsets_to_revert,
    replacement_event,
)
from tallymark_store.corrections.postponed_adjustments import postponed_lines
from tallymark_store.corrections.recounts import Recount, recount_cells, recounted_tables
from tallymark_store.corrections.selection import EventSelector, id_text
from tallymark_store.corrections.totals import changed_totals
from tallymark_store.engine.ports import Offload
from tallymark_store.engine.store import Store
from tallymark_store.fold.billing.correction_steps import Ints, Step, packed
from tallymark_store.fold.billing.corrections import Correction, sorted_difference, sorted_union
from tallymark_store.fold.rules import V11_LATE_AMENDMENTS, V12_PLANS_AND_BILLS, V13_TERMS
from tallymark_store.partition.named_records import records_with_names
from tallymark_store.partition.unreadable_months import check_change
from tallymark_store.queries.raw_reads import Window
from tallymark_store.queries.scan.erased_events import check_not_erased
from tallymark_store.queries.stepped_reads import SteppedRead

_ATTEMPTS_MAX: Final = 8
_STEP_ACCOUNTS: Final = 200  # per step, which the fold and the ledger apply without yielding
_STEP_EVENTS: Final = 100_000  # a soft limit: a step never splits an account
_CHANGES_SHOWN: Final = 1_000
_EXAMPLES: Final = 5


class _StalePlanError(Exception):
    """New log records have invalidated the plan, so the attempt must restart."""


class Tools(NamedTuple):
    """The parts of a store that corrections and recounts use."""

    store: Store
    reads: StoreReads
    offload: Offload
    rng: random.Random


class CorrectionRun:
    """Previews, applies or reverts one correction. A partition has at most one run at a time."""

    def __init__(
        self,
        tools: Tools,
        call: CorrectionPreview,
        derived_metrics: Sequence[str],
        joined: Sequence[tuple[int, Bounds, Bounds | None]] = (),
    ) -> None:
        self._joined: dict[int, list[Term]] = {}
        for account, since, until in joined:
            self._joined.setdefault(account, []).append(Term(account, since, until))
        self._tools = tools
        self._store = tools.store
        self._call = call
        self._terms = call.terms
        self._codes = [call.terms.metric_code, *derived_metrics]
        self._partition = tools.store.leading(call.partition)
        self._generation = tools.store.generation(call.partition)

    async def run(self) -> CorrectionEffect:
        """Carry out the call, and return the correction's effect.

        Raises:
            InvalidRequestError: the correction is invalid for these events, or raw events were deleted.
            AlreadyExistsError: another correction has the same name.
            UnavailableError: the leadership ended, or concurrent changes invalidated every attempt. Retry.
        """
        for _ in range(_ATTEMPTS_MAX):
            try:
                return await self._attempt()
            except _StalePlanError:
                continue
        raise UnavailableError("the events are being corrected by a concurrent call: try again")

    async def _attempt(self) -> CorrectionEffect:
        reader = await self._reader_at_log_end()
        if reader is None:
            return CorrectionEffect()
        check_not_erased(reader.erased, self._terms.choice.account_id)
        corrections, uid = self._partition.fold.corrections, self._metric_uid(reader)
        for unfinished in [one for one in corrections if one.uid == uid and len(one.due)]:
            await self._store_missing_replacements(reader, unfinished)
            raise _StalePlanError
        known = corrections.by_name.get((uid, self._terms.name))
        if known is not None and type(self._call) is not CorrectionPreview:
            check_same(known.terms, self._terms)
        if isinstance(self._call, CorrectionRevert):
            return await self._revert(reader, known)
        if isinstance(self._call, CorrectionApply) and known is not None:
            if known.reverted_ns:
                raise reverted_error(self._terms.name)
            # Repeat the error, because the first response may have been lost. The events of an erased account
            # need no replacements, so it is no error if those were rejected.
            if known.refused and all(reader.erased.offset_of(account) < 0 for account in known.accounts):
                raise _rejection_error(known.refused, "in an earlier call", known.terms.name)
            if known.is_finished:
                return CorrectionEffect(events=sum(known.accounts.values()), is_new=False)
            self._terms = known.terms
        return await self._apply(reader, known if isinstance(self._call, CorrectionApply) else None)

    async def _reader_at_log_end(self) -> EventReader | None:
        """Wait until the fold reaches the log's end, and return a reader at that offset.

        Returns None if the partition has no event of the metric.
        """
        store, partition = self._store, self._partition
        await store.catalog.catch_up()
        self._check_leading()
        store.raise_rules(partition)
        if partition.schemas_stale:
            store.control_records.refresh_schemas(partition)
        sealing_ns = store.control_records.sealing_ns(partition)
        await self._wait_folded()
        schemas, records = partition.fold.schemas, map(store.catalog.get, self._codes)
        slots = [-1 if record is None else schemas.slot_of_uid(record.uid) for record in records]
        if slots[0] < 0:
            return None
        uid = schemas.record(slots[0]).uid
        uids = {other for one in partition.fold.corrections if one.uid == uid for other in one.uids}
        metrics = AffectedMetrics(
            schemas,
            [slot for slot in slots if slot >= 0],
            sorted(uids),
            sealing_ns,
            partition.fold.billings.snapshot(self._terms.choice.account_id),
        )
        return EventReader(self._tools.reads, partition, metrics, partition.applied, self._tools.offload)

    def _check_leading(self) -> None:
        is_same = self._store.leading(self._call.partition) is self._partition
        check_generation(self._store, self._partition, self._generation, is_same=is_same)

    async def _wait_folded(self) -> None:
        await self._store.wait_committed(self._partition, self._partition.log_end, self._generation)
        await self._store.wait_applied(self._partition)
        self._check_leading()

    @staticmethod
    def _metric_uid(reader: EventReader) -> int:
        return reader.metrics.schemas.record(reader.metrics.slots[0]).uid

    async def _make_planner(self, reader: EventReader, terms: CorrectionTerms) -> Planner:
        fold = self._partition.fold
        planner: Planner = await reader.offload(
            Planner, terms, reader.metrics, fold.corrections.fixed_copy(), fold.rules
        )
        return planner

    # ------------------------------------------------------------ planning

    async def _apply(self, reader: EventReader, known: Correction | None) -> CorrectionEffect:
        """Plan the correction for the accounts without a step, and write the steps unless previewing."""
        terms, choice, metrics = self._terms, self._terms.choice, reader.metrics
        is_preview = not isinstance(self._call, CorrectionApply)
        until = reader.end if is_preview else min(terms.until.get(self._call.partition, 0), reader.end)
        offsets = (0, until) if choice.offset < 0 else (choice.offset, min(choice.offset + 1, until))
        window = Window(choice.account_id, (choice.start_ns, choice.end_ns), offsets)
        voided = await reader.voided_offsets(window)
        planner = await self._make_planner(reader, terms)
        excluded, removed = await reader.offload(
            lambda: (planner.overlay.excluded(), planner.permanently_excluded() | voided)
        )
        selector = EventSelector(choice, metrics, removed, excluded)
        for slot in (
            metrics.slots[0],
            *(slot for slot, _ in metrics.parts(metrics.slots[0], subtract=False)),
        ):
            if choice.repeats or choice.load in {None, metrics.load_name(slot)}:
                await reader.each_page(slot, window, partial(selector.add, slot))
        chosen = [
            item for item in selector.chosen if known is None or item.event.account_id not in known.accounts
        ]
        if terms.amendment is not None:
            chosen = await reader.offload(
                planner.events_to_amend, chosen, excluded, voided, self._draws(reader)
            )
        copies = await reader.find_derived_copies(chosen)
        plan = await reader.offload(planner.plan_apply, chosen, copies, voided)
        self._check_limits(plan, len(excluded))
        self._check_unsealed(plan)
        events = (item for change in plan.changes.values() for item in change.events)
        await reader.offload(self._postponed_lines, metrics, events)  # validates before any step is written
        changes = await changed_totals(reader, plan)
        if not is_preview and not self._call.is_dry_run:
            await self._write_steps(reader, plan, changes)
        examples = chosen[:: max(len(chosen) // _EXAMPLES, 1)][:_EXAMPLES]
        firsts = [selector.firsts[selector.content(item.event)] for item in examples if choice.repeats]
        return msgspec.structs.replace(
            self._build_effect(plan, changes),
            until=until,
            out_already=sum(item.event.offset in excluded for item in chosen),
            examples=self._events_for_response(metrics, examples),
            firsts=self._events_for_response(metrics, firsts),
        )

    async def _revert(self, reader: EventReader, known: Correction | None) -> CorrectionEffect:
        """Plan the revert for the accounts that are still corrected, and write the steps."""
        if known is not None and known.reverted_ns and known.is_finished:
            return CorrectionEffect(events=sum(known.accounts.values()), is_new=False)
        # A correction that hasn't reached this partition is recorded as reverted, so that it can't apply
        # later.
        known = known or Correction(self._metric_uid(reader), self._terms, 0)
        self._terms = known.terms
        if known.times is not None:
            check_change(self._partition, known.times[0], "the correction", known.accounts)
        window = Window(known.terms.choice.account_id, known.times or (0, 0), (0, reader.end))
        slots = [reader.metrics.schemas.slot_of_uid(uid) for uid in known.uids]
        events = await reader.events_at_offsets(slots, window, await reader.offload(offsets_to_revert, known))
        events = await reader.with_copies_of_replacements(events, known.pairs[:, 1])
        voided = await reader.voided_offsets(window)
        plan = await reader.offload(
            (await self._make_planner(reader, known.terms)).plan_revert, known, events, voided
        )
        if plan.wrongly_covered:
            plan = await with_billed_events(reader, plan, known.terms.name)
        changes = await changed_totals(reader, plan)
        if not self._call.is_dry_run:
            await self._write_steps(reader, plan, changes)
        uncorrected = _metrics_backfilled_since(reader.metrics, known) if events else []
        return msgspec.structs.replace(self._build_effect(plan, changes), uncorrected=uncorrected)

    def _check_unsealed(self, plan: CorrectionPlan) -> None:
        """Refuse a plan that changes events in months that can't change, or moves events there."""
        partition, amendment = self._partition, self._terms.amendment
        if not partition.judged.rules.announced.sealed_ns and not partition.damaged_files:
            return
        for account, change in plan.changes.items():
            if change.events:
                check_change(partition, time_range_of(change.events)[0], "the correction", [account])
                if amendment is not None and amendment.time_ns is not None:
                    check_change(partition, amendment.time_ns, "the amendment", [account])

    def _check_limits(self, plan: CorrectionPlan, covered: int) -> None:
        covered += sum(len(change.events) for change in plan.changes.values())
        if (
            covered > limits.CORRECTED_EVENTS_MAX
            or len(self._partition.fold.corrections.by_name) >= limits.CORRECTIONS_MAX
        ):
            raise InvalidRequestError(
                f"a partition can hold at most {limits.CORRECTIONS_MAX:,} corrections that cover "
                f"{limits.CORRECTED_EVENTS_MAX:,} events",
                code=ErrorCode.TOO_LARGE,
            )

    def _build_effect(self, plan: CorrectionPlan, changes: list[tuple[int, TotalChange]]) -> CorrectionEffect:
        shown = [self._sealed_if_closed(change) for _, change in changes[:_CHANGES_SHOWN]]
        return CorrectionEffect(
            events=sum(change.chosen for change in plan.changes.values()),
            changes=records_with_names(self._partition.judged.names, shown),
            change_count=len(changes),
        )

    def _sealed_if_closed(self, change: TotalChange) -> TotalChange:
        """Return a change with `is_sealed` set if its bill is closed, which makes it an adjustment."""
        fold, account = self._partition.fold, change.account_id
        if change.is_sealed or change.end_ns > fold.bills.flags.until_ns:
            return change
        months = fold.billings.months_of(account)
        # In the metric's time zone, a calendar month may end after its bill's month does.
        last_ns = (
            change.end_ns - 1
            if months.billing_at(change.end_ns)
            else max(change.start_ns, change.end_ns - DAY_NS)
        )
        return msgspec.structs.replace(
            change, is_sealed=fold.bills.closed.is_closed(account, bill_at(months, last_ns))
        )

    def _deferred_accounts(self, metrics: AffectedMetrics, events: Iterable[SlotEvent]) -> list[int]:
        """Return the joined accounts that have events in sealed periods among `events`.

        A later review creates their adjustments, on the bill of the account that they are joined to.
        """
        if not self._joined or self._partition.judged.rules.version < V12_PLANS_AND_BILLS:
            return []
        joined = (item for item in events if item.event.account_id in self._joined)
        return sorted(
            {
                event.account_id
                for slot, event in joined
                if metrics.is_sealed(slot, event.account_id, event.event_time_ns)
                and not metrics.has_daily_periods(slot)
            }
        )

    def _postponed_lines(
        self, metrics: AffectedMetrics, events: Iterable[SlotEvent]
    ) -> list[tuple[int, int, int, int]]:
        return postponed_lines(metrics, events) if self._partition.judged.rules.version >= V13_TERMS else []

    def _step_adjustments(
        self, metrics: AffectedMetrics, changes: list[tuple[int, TotalChange]], deferred: list[int]
    ) -> list[tuple[int, TotalChange]]:
        """Return the changes of sealed periods that the step itself records as adjustments.

        A later review handles the others: lines that span several periods, and joined usage of metrics whose
        periods aren't days.
        """

        def is_joined(uid: int, change: TotalChange) -> bool:
            if metrics.has_daily_periods(metrics.schemas.slot_of_uid(uid)):
                return False
            ranges = (term.range_of(uid) for term in self._joined[change.account_id])
            return any(
                max(start_ns, change.start_ns) < min(end_ns, change.end_ns) for start_ns, end_ns in ranges
            )

        if self._partition.judged.rules.version >= V13_TERMS:
            records = map(metrics.schemas.record, metrics.slots)
            awaited = {record.uid for record in records if spans_periods(record.schema)}
            changes = [(uid, one) for uid, one in changes if uid not in awaited]
        return [
            (uid, one) for uid, one in changes if one.account_id not in deferred or not is_joined(uid, one)
        ]

    def _events_for_response(self, metrics: AffectedMetrics, events: list[SlotEvent]) -> list[EventRecord]:
        listed = [
            msgspec.structs.replace(event, metric_code=self._codes[0], load=metrics.load_name(slot))
            for slot, event in events
        ]
        return records_with_names(self._partition.judged.names, listed)

    # ------------------------------------------------------------ recounting and writing

    async def _write_steps(
        self, reader: EventReader, plan: CorrectionPlan, changes: list[tuple[int, TotalChange]]
    ) -> None:
        """Write one step per batch of accounts, and wait until all steps are committed."""
        partition = self._partition
        taken = [item for change in plan.changes.values() for item in change.taken_out]
        back = [item for change in plan.changes.values() for item in change.put_back]
        skipped = sorted_difference(
            sorted_union(partition.fold.corrections.excluded, _offsets_of(taken)), _offsets_of(back)
        )
        recounts = await recount_cells(reader, taken + back, skipped)
        counted, batches = reader.end, list(_account_batches(plan.changes))
        effects = LedgerEffects(
            partition.judged.ledger, partition.judged.schemas, partition.fold.corrections, plan, reader.now_ns
        )
        if effects.properties_used_by_caps:
            effects.reserved = await reader.reservation_properties(
                taken + back, effects.properties_used_by_caps
            )
        for accounts in batches:
            own = [plan.changes[account] for account in accounts]
            step = await reader.offload(self._build_step, reader, plan, accounts, changes, effects)
            events = [item for change in own for item in change.events]
            counted = await self._extend_recounts(reader, recounts, events, counted)
            if partition.judged.ledger.versions is not effects.versions:
                raise _StalePlanError
            cells, members = recounted_tables(recounts, accounts, partition.log_end)
            step = msgspec.structs.replace(
                step, cells=packed(cells), members=packed(members), is_last=accounts is batches[-1]
            )
            self._append_step(step, step.accounts)
            due = {offset for change in own for offset in change.due}
            await self._store_replacements(
                reader, step, [item for item in events if item.event.offset in due]
            )
            await self._wait_folded()

    def _append_step(self, step: Step, accounts: Container[int]) -> None:
        """Append a step for the given accounts, followed by the records of its effect on their grants."""
        partition, records = self._partition, self._store.control_records
        refunded = partition.fold.corrections.refunded
        own = [(*key, amount) for key, amount in refunded.items() if key[0] in accounts]
        records.append_correction(partition, msgspec.structs.replace(step, refunded=own))
        if refunds := partition.judged.refunds:
            records.append_correction(partition, _follow_up_step(step, refunds=refunds))
        if partition.judged.ledger.features:
            self._store.ledger_keeper.write_pending(partition)

    def _build_step(
        self,
        reader: EventReader,
        plan: CorrectionPlan,
        accounts: list[int],
        changes: list[tuple[int, TotalChange]],
        effects: LedgerEffects,
    ) -> Step:
        """Return the step for a batch of accounts, still without the recounted cells."""
        own, metrics = [plan.changes[account] for account in accounts], reader.metrics
        events = [item for change in own for item in change.events]
        taken, back = (
            [item for one in own for item in one.taken_out],
            [item for one in own for item in one.put_back],
        )
        times = [*time_range_of(events), *(plan.times or ())] if events else []
        chosen = {account: change.chosen for account, change in zip(accounts, own, strict=True)}
        deferred = self._deferred_accounts(metrics, events)
        step = Step(
            self._metric_uid(reader),
            self._terms,
            is_revert=isinstance(self._call, CorrectionRevert),
            uids=sorted(
                {*plan.uids, *(metrics.schemas.record(slot).uid for slot in {item.slot for item in events})}
            ),
            times=(min(times), max(times)) if times else None,
            accounts=chosen,
            covered=packed([offset for one in own for offset in one.covered]),
            values=packed([row for one in own for row in one.values]),
            due=packed([offset for one in own for offset in one.due]),
            kept_out=packed([offset for one in own for offset in one.kept_out]),
            taken_out=packed(np.sort(_offsets_of(taken))),
            put_back=packed(_offsets_of(back)),
            adjustments=self._step_adjustments(
                metrics,
                [(uid, one) for uid, one in changes if one.is_sealed and one.account_id in chosen],
                deferred,
            ),
            deferred=deferred,
            awaited=self._postponed_lines(metrics, events),
            given_back=packed(effects.legacy.of(taken, metrics)),
            used_again=packed(effects.legacy.of(back, metrics)),
        )
        return effects.with_charges(step, events)

    async def _extend_recounts(
        self, reader: EventReader, recounts: list[Recount], events: list[SlotEvent], counted: int
    ) -> int:
        """Extend the recounts from the offset `counted` to the log's end, and return that end.

        The caller must append its step without an `await` in between.
        """
        partition, scans = self._partition, [scan for recount in recounts for scan in recount.scans]
        window, offsets = (
            Window(common_account(events), time_range_of(events), (0, 0)),
            {item.event.offset for item in events},
        )
        accounts = {item.event.account_id for item in events}
        voided: set[int] = set()
        # The first round reads, in steps, the records that arrived during the long scans. The second round
        # reads the few remaining records without yielding.
        for is_last in (False, True):
            self._check_leading()
            end = partition.log_end
            is_current = reader.metrics.is_current(
                partition.judged.schemas, self._store.control_records.sealing_ns(partition)
            )
            is_current &= reader.metrics.are_months_current(
                accounts,
                partition.judged.ledger.billings.months_of,
                self._store.control_records.sealing_ns(partition),
            )
            is_current &= partition.judged.erased.end == reader.erased.end
            if not is_current or partition.index.log_start > reader.end:
                raise _StalePlanError
            for scan in scans:
                scan.extend(end)
            read = SteppedRead(scans, lambda: None)
            if is_last:
                read.run()
                voided |= reader.voided_in_log_tail(window._replace(offsets=(counted, end)))
            else:
                await reader.run(lambda read=read: read)  # type: ignore[misc]
                voided = await reader.voided_after_end(window._replace(offsets=(reader.end, end)))
            counted = end
        if not offsets.isdisjoint(voided):
            raise _StalePlanError
        return counted

    # ------------------------------------------------------------ replacement events

    async def _store_missing_replacements(self, reader: EventReader, correction: Correction) -> None:
        """Store the replacement events that an interrupted run of a correction didn't store."""
        window = Window(correction.terms.choice.account_id, correction.times or (0, 0), (0, reader.end))
        slots = [reader.metrics.schemas.slot_of_uid(uid) for uid in correction.uids]
        events = await reader.events_at_offsets(slots, window, set(correction.due.tolist()))
        step = Step(correction.uid, correction.terms, is_last=correction.is_finished)
        if erased := set(correction.due.tolist()) - {item.event.offset for item in events}:
            self._check_leading()
            refused = packed([(offset, -1) for offset in sorted(erased)])
            self._store.control_records.append_correction(
                self._partition, _follow_up_step(step, replaced=refused)
            )
        await self._store_replacements(reader, step, events)

    def _draws(self, reader: EventReader) -> Callable[[int], Draw | None]:
        """Return a function for the corrected metric's rates at an event time."""
        uid = reader.metrics.schemas.record(reader.metrics.slots[0]).uid
        versions = self._partition.judged.ledger.versions
        return lambda time_ns: versions.rate_at(uid, time_ns).draw

    async def _store_replacements(self, reader: EventReader, step: Step, events: list[SlotEvent]) -> None:
        """Store the replacements for a step's amended events, and write a step that records their offsets.

        A replacement's id is deterministic, so a retry can't store it twice.

        Raises:
            InvalidRequestError: the leader refused replacements that no adjustment can substitute for.
        """
        if not events:
            return
        store, number, name = self._store, self._call.partition, step.terms.name
        draw_at = self._draws(reader)
        new = [replacement_event(step.terms, item.event, draw_at) for item in events]
        producer, refusals = self._tools.rng.getrandbits(64), set()
        for chunk in encode_events(new, producer, 1, store.clock.now_ns()).chunks:
            self._check_leading()
            answer = await store.appends.append_own(number, payload_of_chunk(chunk.data), is_correction=True)
            for outcome in answer.chunks or ():
                if outcome.error is not None:
                    raise UnavailableError(outcome.error.message)
                refusals |= {Reason(reason) for _, reason, _ in outcome.exceptions}
        await self._wait_folded()
        later = EventReader(
            self._tools.reads, self._partition, reader.metrics, self._partition.applied, reader.offload
        )
        times = [event.timestamp for event in new if isinstance(event.timestamp, int)]
        window = Window(
            common_account(events), (min(times), max(times) + 1), (events[0].event.offset, later.end)
        )
        parents = {
            id_of_amended(item.event.partition, item.event.offset, name): item.event.offset for item in events
        }
        stored = [
            SlotEvent(slot, event)
            for slot in sorted({item.slot for item in events})
            for event in await later.events(
                slot,
                window._replace(offsets=(min(parents.values()), later.end)),
                lambda event: id_text(event) in parents,
            )
        ]
        copies = await later.find_derived_copies(events)
        pairs = _offset_pairs(later.metrics, parents, stored, copies, await later.find_derived_copies(stored))
        uids = [later.metrics.schemas.record(slot).uid for slot in later.metrics.slots]
        follow_up = _follow_up_step(step, replaced=packed(pairs), times=window.times, uids=uids)
        lacking = {old for old, new in pairs if new < 0}
        adjusted: list[SlotEvent] = []
        if lacking and self._partition.judged.rules.version >= V11_LATE_AMENDMENTS:
            # An adjustment needs the period's raw events. Without them, the caller gets the rejection.
            with contextlib.suppress(InvalidRequestError):
                refused = [item for item in events if item.event.offset in lacking]
                follow_up, adjusted = await self._with_adjustments(follow_up, refused, copies)
        lacking -= {item.event.offset for item in adjusted}
        self._check_leading()
        if self._partition.judged.erased.end != reader.erased.end:
            raise _StalePlanError  # the step's terms could bring back text that was just erased
        self._append_step(follow_up, {item.event.account_id for item in adjusted})
        if lacking:
            await self._wait_folded()
            why = ", ".join(
                sorted(reason.name.lower().replace("_", " ") for reason in refusals if reason.rejected)
            )
            raise _rejection_error(len(lacking), why, name)

    async def _with_adjustments(
        self, follow_up: Step, refused: list[SlotEvent], copies: Mapping[int, list[SlotEvent]]
    ) -> tuple[Step, list[SlotEvent]]:
        """Add adjustments to a step for the replacements that were refused because their period was sealed.

        Returns the step, and the events that the adjustments cover. The result is the same as if the
        correction had started after the seal.
        """
        reader = await self._reader_at_log_end()
        if reader is None:
            return follow_up, []
        plan = await reader.offload(
            (await self._make_planner(reader, follow_up.terms)).plan_late_adjustments, refused, copies
        )
        events = [item for change in plan.changes.values() for item in change.events]
        judged, corrections = self._partition.judged, self._partition.fold.corrections
        effects = LedgerEffects(judged.ledger, judged.schemas, corrections, plan, reader.now_ns)
        deferred = self._deferred_accounts(reader.metrics, events)
        follow_up = msgspec.structs.replace(
            follow_up,
            deferred=deferred,
            awaited=self._postponed_lines(reader.metrics, events),
            values=packed([row for change in plan.changes.values() for row in change.values]),
            adjustments=self._step_adjustments(reader.metrics, await changed_totals(reader, plan), deferred),
            used_again=packed(await reader.offload(effects.legacy.of, events, reader.metrics)),
        )
        return await reader.offload(effects.with_charges, follow_up, events), events


def _rejection_error(count: int, why: str, name: str) -> InvalidRequestError:
    return InvalidRequestError(
        f"{count:,} amended events were refused ({why}): revert the correction {name!r}"
    )


def _metrics_backfilled_since(metrics: AffectedMetrics, correction: Correction) -> list[str]:
    """Return the codes of derived metrics whose backfill ran after a correction, and so lacks its events."""
    schemas, since = metrics.schemas, min(correction.terms.until.values(), default=0)
    name = BACKFILL_PREFIX + correction.terms.metric_code

    def is_later(uid: int) -> bool:
        load = schemas.slot_of_uid(uid)  # -1 if the load has no events in this partition
        return uid not in correction.uids and (load < 0 or schemas.offsets_of(load)[0] >= since)

    records = map(schemas.record, metrics.slots[1:])
    return [
        one.schema.code
        for one in records
        if any(part.name == name and is_later(part.uid) for part in one.parts)
    ]


def _follow_up_step(step: Step, **fields: Any) -> Step:
    """Return a follow-up step of the same correction, with only the given fields."""
    return Step(step.uid, step.terms, step.is_revert, step.is_last, **fields)


def _offset_pairs(
    metrics: AffectedMetrics,
    parents: dict[str, int],
    stored: list[SlotEvent],
    old: dict[int, list[SlotEvent]],
    new: dict[int, list[SlotEvent]],
) -> list[tuple[int, int]]:
    """Return the pairs of `Step.replaced`: each covered offset with its replacement's offset, or -1.

    `parents` maps the replacements' ids to the covered offsets. `old` and `new` are the copies, in derived
    metrics, of the covered events and of the replacements.
    """
    own = {parents[id_text(item.event)]: item.event.offset for item in stored}
    pairs = [(parent, own.get(parent, -1)) for parent in parents.values()]
    for parent, offset in own.items():
        copied = {metrics.owner_slot(item): item.event.offset for item in old.get(parent, ())}
        pairs += [(copied.get(slot, parent), copy.offset) for slot, copy in new.get(offset, ())]
    return pairs


def _offsets_of(events: list[SlotEvent]) -> Ints:
    return np.array([item.event.offset for item in events], np.int64)


def _account_batches(changes: dict[int, AccountChange]) -> Iterator[list[int]]:
    """Yield the accounts of each step. Yields at least one batch, which may be empty."""
    accounts: list[int] = []
    events = 0
    for account in sorted(changes):
        if len(accounts) == _STEP_ACCOUNTS or events >= _STEP_EVENTS:
            yield accounts
            accounts, events = [], 0
        accounts.append(account)
        events += len(changes[account].events)
    yield accounts
