"""Previews or makes one partition's step of a backdating of rates.

The leader prices the raw events by the old and by the new rates. One record has the new rates and the
differences, so the usage rows always equal the events at the rates in force. Nothing needs raw events later.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Final

import numpy as np
from msgspec.structs import replace

from tallymark_framing.turns import Turns
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.voids import reserved_properties
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.messages import BackdatingResult, BackdatingStep, EventRecord
from tallymark_protocol.model import Draw
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.rules.rate_names import RateNames
from tallymark_store.corrections.event_costs import (
    Costs,
    apply_overlay,
    event_costs_of,
    group_costs,
    voided_costs,
    voided_usage,
)
from tallymark_store.corrections.event_reader import StoreReads, event_pages, value_pages
from tallymark_store.corrections.leadership import check_generation, wait_folded
from tallymark_store.corrections.plans import Overlay, OverlayValues, overlay_of
from tallymark_store.corrections.rates.cap_differences import CapDifferences
from tallymark_store.corrections.rates.listing import rate_cuts
from tallymark_store.corrections.rates.usage_differences import UsageDifferences
from tallymark_store.corrections.settled_events import settled_usage_among
from tallymark_store.corrections.work import Tools
from tallymark_store.fold.rules import V14_BACKDATED_RATES
from tallymark_store.ledger.features.lowered_rates import has_higher_rate, lower_of
from tallymark_store.ledger.features.versions import OWN_EVENTS, Usage, UsageSlot, Versions
from tallymark_store.ledger.records import BackdatedRates, LowerRates, encode_ledger_change
from tallymark_store.partition.partition import Partition
from tallymark_store.partition.unreadable_months import check_change
from tallymark_store.queries.daily_costs import CostSlot, cost_slots
from tallymark_store.queries.raw_reads import Window
from tallymark_store.queries.scan.erased_events import without_erased
from tallymark_store.queries.stepped_reads import SteppedRead

_CATCH_UPS: Final = 3  # reads of the records that have arrived meanwhile, before the read that blocks


async def backdate_rates(tools: Tools, step: BackdatingStep) -> BackdatingResult:
    """Carry out a step. No correction may run in the partition meanwhile. A repeat changes nothing.

    Raises:
        InvalidRequestError: the rates can't be dated back so far, or too much would change.
        NotFoundError: the feature was deleted.
        UnavailableError: the leadership ended, or a concurrent change has outdated the differences. Retry.
    """
    store = tools.store
    await store.catalog.catch_up()
    await store.features.catch_up()
    partition, generation = store.leading(step.partition), store.generation(step.partition)
    store.raise_rules(partition)
    store.control_records.refresh_schemas(partition)
    if partition.judged.rules.version < V14_BACKDATED_RATES:
        raise UnavailableError("a store in the cluster can't backdate rates yet: finish the upgrade")
    await wait_folded(store, partition, generation)
    rates, pairs, raised = _rates_of(tools, partition, step)
    result, ledger = BackdatingResult(), partition.judged.ledger
    if rates.draws:
        repricing = _Repricing(tools, partition, rates)
        stored = ledger.features[ledger.feature_index_of(rates.feature)].feature
        cuts = await tools.offload(partial(rate_cuts, step, stored, pairs)) if step.is_preview else []
        result = await repricing.run(is_preview=step.is_preview)
        result = replace(result, lowered=cuts[: limits.BACKDATED_RATES_LISTED_MAX], lowered_count=len(cuts))
    if not step.is_preview:
        ledger = partition.judged.ledger
        feature_index = ledger.feature_index_of(rates.feature)
        due = [chain for chain in ledger.stale_chains() if chain[1] == feature_index]
        await store.ledger_keeper.catch_up(partition, due)
        await wait_folded(store, partition, generation)
    return replace(result, raised=raised, is_new=bool(rates.draws))


def _rates_of(
    tools: Tools, partition: Partition, step: BackdatingStep
) -> tuple[BackdatedRates, list[tuple[Draw, Draw]], list[str]]:
    """Return the ceilings, each draw that gets lower with its ceiling, and the metrics with a higher rate."""
    ledger, now_ns = partition.judged.ledger, tools.reads.now_ns(partition)
    if not ledger.is_recounted(feature_index := ledger.feature_index_of(step.found.uid)):
        raise NotFoundError(f"there is no feature {step.feature.code!r:.80}")
    if ledger.features[feature_index].feature.code != step.feature.code:
        raise InvalidRequestError("the step names two different features")
    if step.since_ns > now_ns and step.is_preview:
        raise InvalidRequestError(f"since must be in the past, and it is {rfc3339(now_ns)} at the server")
    # The log may lack the step's own version, if its leader has learnt of a later update at the same time.
    starts = (
        ledger.feature_times.get(offset, 0)
        for offset, record in ledger.feature_log
        if record.uid == step.found.uid and record.version >= step.found.version
    )
    if (until_ns := now_ns + 1 if step.is_preview else next(starts, None)) is None:
        raise UnavailableError(f"the partition hasn't got the new rates of {step.feature.code!r} yet")
    draws, pairs, raised, bounds = {}, [], [], list[int]()
    for new, ceiling in zip(step.feature.draws, RateNames(step.feature).ceilings(step.only), strict=True):
        if (metric := tools.store.catalog.get(new.metric)) is None:
            continue
        for times, (_, own, old) in ledger.versions.rates_between(metric.uid, step.since_ns, until_ns):
            if old is None or own != feature_index or has_higher_rate(new, than=old):
                raised.append(new.metric)
            if old is not None and own == feature_index and lower_of(old, ceiling) is not old:
                draws[metric.uid] = ceiling
                pairs.append((old, ceiling))
                bounds += times.start_ns, times.end_ns
    rates = BackdatedRates(step.found.uid, min(bounds, default=0), max(bounds, default=0), draws)
    if ledger.versions.recount_starts[feature_index].has_opening_balance:
        # The versions don't have the rates from before the opening balance, which may be higher.
        begun_ns = ledger.versions.recount_starts[feature_index].append_ns
        if step.since_ns < begun_ns:
            raise _too_early(begun_ns, "earlier usage was counted by a release that can't recount it")
    return rates, pairs, sorted(set(raised))


def _too_early(earliest_ns: int, cause: str, code: ErrorCode | None = None) -> InvalidRequestError:
    earliest_ns = -(-earliest_ns // SECOND_NS) * SECOND_NS
    return InvalidRequestError(
        f"rates can be dated back to {rfc3339(earliest_ns)} at the earliest: {cause}",
        code=code,
        details={"earliest_ns": earliest_ns},
    )


class _BlockingReads:
    """`StoreReads` that never yield to the event loop."""

    def __init__(self, reads: StoreReads) -> None:
        self.of, self.now_ns = reads.of, reads.now_ns

    async def run[T](
        self, partition: Partition, plan: Callable[[], SteppedRead[T]], first: SteppedRead[T] | None = None
    ) -> T:
        del partition
        return (first or plan()).run()


class _Repricing:
    """Computes the differences that backdated rates make in a partition, and writes the record."""

    def __init__(self, tools: Tools, partition: Partition, rates: BackdatedRates) -> None:
        self._tools, self._partition, self._rates = tools, partition, rates
        self._generation = tools.store.generation(partition.partition)
        self._ledger = ledger = partition.judged.ledger
        self._feature_index = ledger.feature_index_of(rates.feature)
        self._versions = ledger.versions
        self._new = ledger.versions.with_backdated_rates(rates)
        # An empty range changes no cost, but lets both versions tell the same dimension values apart.
        self._old = ledger.versions.with_backdated_rates(replace(rates, until_ns=rates.since_ns))
        self._slots = self._repriced_slots()
        self._applied_loads = ledger.loads.applied
        self._usage = UsageDifferences(partition, self._feature_index)
        self._caps = CapDifferences(ledger, self._feature_index, tools.reads.now_ns(partition))
        self._erased_end = partition.judged.erased.end
        self._blocks = False  # whether reads keep the event loop, so that no record can be appended

    def _repriced_slots(self) -> dict[int, CostSlot]:
        """Return the slots of the metrics whose rates change, of their loads, and of their voids."""
        ledger, schemas = self._ledger, self._partition.judged.schemas
        return {
            slot: one
            for slot, one in cost_slots(ledger, schemas, self._feature_index).items()
            if one.usage.metric_uid in self._rates.draws and one.usage.source not in ledger.loads.deleted
        }

    async def run(self, *, is_preview: bool) -> BackdatingResult:
        """Read the events up to the log's end, and write the record unless previewing."""
        store, partition = self._tools.store, self._partition
        await wait_folded(store, partition, self._generation)
        self._check_kept()
        overlay, first = await self._tools.offload(overlay_of, partition.fold.corrections.fixed_copy()), 0
        for blocks in [False] if is_preview else [False] * (1 + _CATCH_UPS) + [True]:
            self._check_current()
            self._blocks, end = blocks, partition.log_end
            await self._read((first, end), overlay)
            first = end
        change = LowerRates(self._rates, self._usage.rows(), self._caps.rows())
        if len(encode_ledger_change(change)) > limits.REQUEST_BYTES_MAX:
            raise _too_large()
        accounts = {row.account for row in change.rows}
        check_change(partition, self._rates.since_ns, "the change of the rates", accounts)
        if not is_preview:
            assert first == partition.log_end, "the differences have every event below the record"
            store.control_records.append_ledger_change(partition, change)
            store.ledger_keeper.write_pending(partition)
        return self._usage.result()

    def _check_kept(self) -> None:
        """Refuse rates that need dropped raw events, or reach the months that retention has sealed."""
        rates, announced, dropped = self._rates, self._partition.judged.rules.announced, [0]
        window = Window(None, (rates.since_ns, _with_future(rates.until_ns)), (0, self._partition.log_end))
        for slot in self._slots:
            try:
                self._reads.of(self._partition).raw.events(slot, window)
            except InvalidRequestError as error:
                if error.code != ErrorCode.EVENTS_DROPPED or "end_ns" not in error.details:
                    raise
                dropped.append(error.details["end_ns"])
        if max(dropped) > announced.sealed_ns:
            cause = "earlier raw events were dropped (retain_raw_days)"
            raise _too_early(max(dropped), cause, ErrorCode.EVENTS_DROPPED)
        announced.check_change(rates.since_ns, "the change of the rates")

    def _check_current(self) -> None:
        store, partition = self._tools.store, self._partition
        is_same = store.leading(partition.partition) is partition
        check_generation(store, partition, self._generation, is_same=is_same)
        if (
            self._ledger.versions.rates != self._versions.rates
            or self._repriced_slots() != self._slots
            or self._ledger.loads.applied != self._applied_loads
            or partition.judged.erased.end != self._erased_end
            or not self._usage.is_current()
            or not self._caps.is_current()
        ):
            raise _outdated()

    # ------------------------------------------------------------ pricing

    async def _read(self, offsets: tuple[int, int], overlay: Overlay) -> None:
        """Add the differences of the events and voids at some offsets."""
        rates = self._rates
        wide = Window(None, (rates.since_ns, _with_future(rates.until_ns)), offsets)
        # The records after the first read were appended after `until_ns`, so only their late events matter.
        window = wide._replace(times=(rates.since_ns, rates.until_ns)) if offsets[0] else wide
        for slot, (usage, voids) in self._slots.items():
            if voids >= 0:
                async for copies in self._pages(slot, wide):
                    await self._add_costs(voided_costs, usage, copies)
                    if self._caps.since_ns < TIME_END_NS:
                        await self._add_capped(copies, partial(voided_usage, usage), are_voids=True)
                continue
            choices = self._new.values_with_own_rates(usage.metric_uid)
            capped_from = offsets[1]
            async for stored in value_pages(self._reads, self._partition, slot, window, choices):
                page = apply_overlay(stored, overlay)
                await self._add_costs(event_costs_of, usage, page)
                capped_from = int(
                    page.offsets[page.stored_ns >= self._caps.since_ns].min(initial=capped_from)
                )
            if capped_from < offsets[1] and usage.source in {OWN_EVENTS, *self._applied_loads}:
                values = await self._compute(partial(OverlayValues, overlay))
                async for events in self._pages(slot, window._replace(offsets=(capped_from, offsets[1]))):
                    await self._add_capped(events, partial(_counted_usage, usage, values), are_voids=False)

    async def _add_costs[T](
        self, costs_of: Callable[[Versions, int, UsageSlot, T], Costs], usage: UsageSlot, events: T
    ) -> None:
        def by_account() -> list[tuple[int, Costs]]:
            old, new = (costs_of(one, self._feature_index, usage, events) for one in (self._old, self._new))
            both = Costs._make(map(np.concatenate, zip(old._replace(amounts=-old.amounts), new, strict=True)))
            both = both.where(both.times_ns < self._rates.until_ns)
            return list(group_costs(both, both.accounts))

        async for account, costs in self._in_turns(await self._compute(by_account)):
            self._usage.add(account & limits.ACCOUNT_ID_MAX, costs)

    async def _add_capped(
        self, events: list[EventRecord], usage_of: Callable[[EventRecord], Usage | None], *, are_voids: bool
    ) -> None:
        def cheaper() -> list[tuple[EventRecord, Usage, int]]:
            found = []
            for event in events:
                if (usage := usage_of(event)) and (old := self._old.charge_of(usage)):
                    new = self._new.charge_of(usage)
                    if difference := (new.cost if new else 0) - old.cost:
                        found.append((event, usage, -difference if are_voids else difference))
            return found

        changed = await self._compute(cheaper)
        keys = self._caps.keys_of({event.account_id for event, _, _ in changed})
        held = {} if are_voids else await self._reserved([event for event, _, _ in changed], keys)
        async for event, usage, cost in self._in_turns(changed):
            measured_ns = self._ledger.measured_ns(event.account_id, self._feature_index)
            is_older = usage.offset < self._versions.recount_starts[self._feature_index].offset
            if is_older and not 0 < measured_ns <= usage.time_ns:
                continue  # the event is in no month's usage, and so in no count
            reserved = reserved_properties(event.properties) if are_voids else held.get(event.offset, {})
            named = {key: value for key, value in {**usage.properties, **reserved}.items() if key in keys}
            self._caps.add(event.account_id, usage, named, cost, self._partition.judged.last_append_ns)

    async def _reserved(self, events: list[EventRecord], keys: set[str]) -> dict[int, dict[str, str]]:
        """Return, by offset, the properties in `keys` that settled usage got from its reservation."""
        found: dict[int, dict[str, str]] = {}
        for code, settled in (await self._compute(partial(settled_usage_among, events, keys))).items():
            if (slot := self._partition.fold.schemas.slot_of(grants_metric(code))) >= 0:
                async for page in self._pages(slot, Window(None, settled.times, (0, events[-1].offset))):
                    found |= await self._compute(partial(settled.properties_from, page))
        return found

    # ------------------------------------------------------------ reading, with or without blocking

    @property
    def _reads(self) -> StoreReads:
        return _BlockingReads(self._tools.reads) if self._blocks else self._tools.reads

    async def _pages(self, slot: int, window: Window) -> AsyncIterator[list[EventRecord]]:
        async for page in event_pages(self._reads, self._partition, slot, window):
            yield without_erased(self._partition.judged.erased, page)

    async def _compute[T](self, work: Callable[[], T]) -> T:
        found: T = work() if self._blocks else await self._tools.offload(work)
        return found

    async def _in_turns[T](self, items: Sequence[T]) -> AsyncIterator[T]:
        """Yield items for work on the ledger, and let other tasks run in between."""
        turns = Turns()
        for item in items:
            if not self._blocks:
                await turns.step()
            check_generation(self._tools.store, self._partition, self._generation)
            if not self._ledger.is_recounted(self._feature_index):
                raise _outdated()
            yield item
            if len(self._usage) + len(self._caps) > limits.BACKDATED_SUMS_MAX:
                raise _too_large()


def _counted_usage(slot: UsageSlot, values: OverlayValues, event: EventRecord) -> Usage | None:
    return None if (value := values.value_of(event)) is None else slot.usage_of(event, value)


def _with_future(end_ns: int) -> int:
    """Return the end of the event times that can draw before `end_ns`: an event may be timed ahead."""
    return min(end_ns + limits.TIME_FUTURE_NS_MAX, TIME_END_NS)


def _outdated() -> UnavailableError:
    return UnavailableError("rates, loads, caps or accounts changed while the events were priced: try again")


def _too_large() -> InvalidRequestError:
    return InvalidRequestError(
        "the rates change too many windows of accounts in one partition: date them back to a later time "
        "first, and then further",
        code=ErrorCode.TOO_LARGE,
    )
