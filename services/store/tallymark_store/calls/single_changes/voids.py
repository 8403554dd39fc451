"""Voids or amends one event.

Events are immutable. For a count or a sum, voiding stores a copy of the event, whose value is subtracted from
every total. The copy's id is derived from the event's place, so an event can be voided only once. Other
metrics need a recount, by a correction that is named after the place. The leader only reports which
corrections are needed, and an operation applies them.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.definitions.loads import BACKFILL_PREFIX
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.definitions.voids import (
    AMENDED,
    REASON,
    RESERVED,
    copy_properties,
    id_of_amended,
    id_of_copy,
    id_of_next,
    voided_properties,
)
from tallymark_protocol.errors import InvalidRequestError, Reason, UnavailableError, outcome_text
from tallymark_protocol.messages import (
    Amendment,
    CorrectionTerms,
    EventChoice,
    EventRecord,
    EventVoid,
    StoreVoid,
    VoidResult,
)
from tallymark_protocol.metric_kinds import AUDIT_CODE
from tallymark_protocol.model import Event, OperationType
from tallymark_protocol.rules import audit
from tallymark_protocol.rules.corrections import (
    amended_properties,
    amended_time,
    sealed_change_error,
    sealed_error,
)
from tallymark_protocol.values.identifiers import encode_event_id
from tallymark_store.calls.single_changes.levels import is_level_change_id
from tallymark_store.calls.single_changes.stored_events import OFFSET_END, StoredEvents, place_of
from tallymark_store.corrections.selection import backfilled_offset, derived_copies, id_text
from tallymark_store.corrections.settled_events import settled_usage_among
from tallymark_store.engine.own_appends import OwnEvents
from tallymark_store.engine.store import Store
from tallymark_store.ledger.updates.cap_corrections import properties_used_by_caps
from tallymark_store.partition.withdrawn_takes import undeclared_dimensions

_ATTEMPTS_MAX: Final = 8  # retries while older SDKs or corrections change the event concurrently
_RECORD_EVENTS_MAX: Final = (1 + limits.SOURCE_METRICS_MAX) * limits.APPEND_EVENTS_MAX


class _DerivedVoidPlan(NamedTuple):
    """What is needed to void an event's counterparts in derived metrics."""

    subtracted: list[EventRecord]  # the counterparts to void by storing a subtracted copy
    recounts: list[CorrectionTerms]


class Void:
    """Voids or amends the event of one call.

    Args:
        store: leads the partition.
        events: reads the events of the call's account.
        own: stores the leader's own events.
        asked: the gateway's message, with the derived metrics and the audit entry.
        call: `asked.call`, with `until` set to the offset below which reuses of the event's id count.
        metrics: the event's metric, followed by its derived metrics.
    """

    def __init__(
        self,
        store: Store,
        events: StoredEvents,
        own: OwnEvents,
        asked: StoreVoid,
        call: EventVoid,
        metrics: Sequence[MetricRecord],
    ) -> None:
        self._store = store
        self._events = events
        self._own_events = own
        self._asked = asked
        self._call = call
        self._metric, *self._derived = metrics
        self._partition = store.leading(asked.partition)
        self._is_by_id = call.event.place is None

    async def run(self) -> VoidResult:
        """Void or amend the event, or return the corrections and metrics that must be created first.

        Raises:
            NotFoundError: the account has no such event.
            InvalidRequestError: the event can't be voided or amended in this way.
            UnavailableError: the leadership has ended, or concurrent calls keep changing the event.
        """
        for _ in range(_ATTEMPTS_MAX):
            event = await self._events.find_named(self._call.event)
            if is_level_change_id(id_text(event)):  # all later levels would shift
                raise InvalidRequestError(
                    f"the event at {place_of(event)} belongs to a level: set the right level for the same "
                    "instant"
                )
            amendment, announced = self._call.amendment, self._partition.judged.rules.announced
            announced.check_change(event.event_time_ns, f"the event at {place_of(event)}")
            if amendment is not None and amendment.time_ns is not None:
                announced.check_change(amendment.time_ns, "the amendment")
            found = await (self._void(event) if amendment is None else self._amend(event, amendment))
            if found is not None:
                return found
        raise UnavailableError(
            f"the event at {place_of(event)} is being corrected by a concurrent call: try again"
        )

    # `_void` and `_amend` return None if a concurrent change came first. `run` then retries.

    async def _void(self, event: EventRecord) -> VoidResult | None:
        first = event  # the event before any amendments
        while (copy := await self._find_voiding_copy(event)) is not None:
            # If the call names the event by id, follow the id: to the event's replacement, or to new usage
            # that reused the id after a void.
            after = await self._find_replacement(event) if self._is_by_id else None
            if after is None and self._is_by_id:
                after = await self._find_id_reuse(first)
                first = after or first
            if after is None:
                return await self._already_voided_result(event, copy)
            event = after
        if event.correction or not self._metric.schema.aggregation.subtracts:
            return self._request_correction(event, None)
        return await self._store_voiding_copies(event, None)

    async def _amend(self, event: EventRecord, amendment: Amendment) -> VoidResult | None:
        if amendment.time_ns is not None:  # the judge would silently move a sealed change to the open period
            self._check_adjustable(event.account_id, amendment.time_ns)
        while (copy := await self._find_voiding_copy(event)) is not None:
            after = await self._find_id_reuse(event) if self._is_by_id else None
            if after is None:
                return await self._already_amended_result(event, copy, self._amended_event(event, amendment))
            event = after
        amended = self._amended_event(event, amendment)
        if event.correction:
            raise InvalidRequestError(
                f"the correction {event.correction!r} removed the event at {place_of(event)}: amend the "
                "event that replaced it, "
                "or send a new event"
            )
        if self._metric.schema.aggregation.subtracts:
            return await self._store_voiding_copies(event, amended)
        if _has_same_content(amended, event):  # a retry finds the replacement that the first attempt stored
            return VoidResult(event, self._call.reason)
        return self._request_correction(event, _minimal_amendment(event, amended))

    def _amended_event(self, event: EventRecord, amendment: Amendment) -> Event:
        time_ns = amended_time(amendment, event.event_time_ns)
        draw = self._partition.judged.ledger.versions.rate_at(self._metric.uid, time_ns).draw
        return Event(
            event.account_id,
            event.metric_code,
            event.value if amendment.value is None else amendment.value,
            time_ns,
            amended_properties(amendment, event.properties, draw),
            OperationType(event.operation),
            id=id_of_amended(event.partition, event.offset),
        )

    # ------------------------------------------------------------ the results of earlier calls

    async def _find_voiding_copy(self, event: EventRecord) -> EventRecord | None:
        """Return the copy that voids an event, or None.

        Also finds copies older than the deduplication window.
        """
        schemas = self._partition.fold.schemas
        for part in schemas.parts_of(schemas.slot_of(event.metric_code)):
            if part.part.subtracts:
                copies = await self._events.read(
                    schemas.record(part.slot).schema.code,
                    times=(event.event_time_ns, event.event_time_ns + 1),
                    offsets=(event.offset, OFFSET_END),
                    ids=[encode_event_id(id_of_copy(event.partition, event.offset))],
                )
                return next(iter(copies), None)
        return None

    async def _find_replacement(self, event: EventRecord) -> EventRecord | None:
        return await self._events.find_later_by_id(event, id_of_amended(event.partition, event.offset))

    async def _find_id_reuse(self, event: EventRecord) -> EventRecord | None:
        return await self._events.find_later_by_id(
            event, id_of_next(event.partition, event.offset), self._call.until
        )

    async def _already_voided_result(self, event: EventRecord, copy: EventRecord) -> VoidResult:
        """Return the result for an already voided event, with the recounts that are still to be done."""
        reason = copy.properties.get(REASON, "")
        plan = await self._plan_derived_voids(event, reason)
        shown = msgspec.structs.replace(event, properties=voided_properties(copy.properties))
        return VoidResult(shown, reason, recounts=plan.recounts)

    async def _already_amended_result(
        self, event: EventRecord, copy: EventRecord, amended: Event
    ) -> VoidResult:
        """Return the result of an earlier, identical amendment.

        Raises InvalidRequestError if there is none.
        """
        stored = await self._find_replacement(event)
        if stored is not None and not _has_same_content(amended, stored):
            raise InvalidRequestError(
                f"the event at {place_of(event)} was already amended: amend the event that replaced it"
            )
        if stored is not None and await self._find_voiding_copy(stored) is None:
            return await self._already_voided_result(event, copy)
        why = f", because of {copy.properties[REASON]!r}" if copy.properties.get(REASON) else ""
        raise InvalidRequestError(
            f"the event at {place_of(event)} was already voided{why}, and doesn't count: send a new event"
        )

    # ------------------------------------------------------------ voiding by a correction

    def _request_correction(self, event: EventRecord, amendment: Amendment | None) -> VoidResult:
        terms, is_done = self._correction_terms(self._metric, event, amendment, self._call.reason)
        return VoidResult(event, terms.reason, recounts=[] if is_done else [terms])

    def _correction_terms(
        self, metric: MetricRecord, event: EventRecord, amendment: Amendment | None, reason: str
    ) -> tuple[CorrectionTerms, bool]:
        """Return the terms of the correction for one event, and whether it is already applied."""
        first = f"{'void' if amendment is None else 'amend'} {place_of(event)}"
        by_name = self._partition.fold.corrections.by_name
        for name in itertools.chain([first], (f"{first} ({number})" for number in itertools.count(2))):
            known = by_name.get((metric.uid, name))
            if known is None:
                break
            if not known.reverted_ns and known.terms.amendment == amendment:
                return known.terms, known.is_finished and not len(known.due)
        choice = EventChoice(
            event.event_time_ns, event.event_time_ns + 1, event.account_id, offset=event.offset
        )
        until = {self._asked.partition: event.offset + 1}
        return CorrectionTerms(
            event.metric_code, choice, amendment, name, reason, until=until, may_adjust=False
        ), False

    # ------------------------------------------------------------ voiding by subtracted copies

    async def _plan_derived_voids(self, event: EventRecord, reason: str) -> _DerivedVoidPlan:
        plan = _DerivedVoidPlan([], [])
        derived = self._derived_metrics()
        originals = await self._events_stored_with(event, event.metric_code) if derived else []
        for metric in derived:
            code, aggregation = metric.schema.code, metric.schema.aggregation
            counted = await self._events_stored_with(event, code)
            counterpart = derived_copies(originals, counted, has_values=aggregation.has_values).get(
                event.offset
            )
            counterpart = counterpart or await self._find_backfilled_copy(event, code)
            if counterpart is None:
                continue
            if counterpart.load or counterpart.correction or not aggregation.subtracts:
                terms, is_done = self._correction_terms(metric, counterpart, None, reason)
                plan.recounts.extend([] if is_done else [terms])
            elif await self._find_voiding_copy(counterpart) is None:
                plan.subtracted.append(counterpart)
        return plan

    def _derived_metrics(self) -> list[MetricRecord]:
        """Return the metrics that may have a copy of the event.

        The gateway's list can be older than the event: a metric is created while the void is on its way, and
        an amendment stores the replacement that the void then finds.
        """
        listed = {metric.schema.code for metric in self._derived}
        codes = self._store.derived_metrics.derived_codes_of(self._metric.schema.code)
        newer = (self._store.catalog.get(code) for code in codes if code not in listed)
        return [*self._derived, *(metric for metric in newer if metric is not None)]

    async def _find_backfilled_copy(self, event: EventRecord, code: str) -> EventRecord | None:
        """Return the event's backfilled copy in a derived metric, or None.

        Such a copy is voided by a correction, whose effect ends when the load is replaced.
        """
        schemas, name = self._partition.fold.schemas, BACKFILL_PREFIX + event.metric_code
        slot = schemas.slot_of(code)
        if slot < 0 or all(one.part.name != name for one in schemas.parts_of(slot)):
            return None
        found = await self._events.read(code, times=(event.event_time_ns, event.event_time_ns + 1))
        return next(
            (one for one in found if one.load == name and backfilled_offset(one) == event.offset), None
        )

    async def _events_stored_with(self, event: EventRecord, code: str) -> list[EventRecord]:
        """Return a metric's events that have the same time as `event`, and may follow it in its record."""
        if self._partition.fold.schemas.slot_of(code) < 0:
            return []
        times, offsets = (
            (event.event_time_ns, event.event_time_ns + 1),
            (event.offset, event.offset + _RECORD_EVENTS_MAX),
        )
        return [one for one in await self._events.read(code, times=times, offsets=offsets) if not one.load]

    async def _store_voiding_copies(self, event: EventRecord, amended: Event | None) -> VoidResult | None:
        reserved = await self._reservation_properties(event)
        plan, entry = await self._plan_derived_voids(event, self._call.reason), self._asked.audit
        if plan.recounts and entry is not None:
            return VoidResult(event, self._call.reason, recounts=plan.recounts)
        subtracted = [event, *plan.subtracted]
        parts = [self._part_for_copies(one.metric_code) for one in subtracted]
        unopened = [one.metric_code for one, part in zip(subtracted, parts, strict=True) if not part]
        if entry is not None and self._store.catalog.get(AUDIT_CODE) is None:
            unopened.append(AUDIT_CODE)
        if unopened:
            return VoidResult(unopened=unopened)
        # A concurrent void would store different copies under the same ids, so the judge accepts only one
        # call.
        extra_properties = reserved if amended is None else reserved | {AMENDED: "yes"}
        events = [
            self._voiding_copy(one, part, extra_properties)
            for one, part in zip(subtracted, parts, strict=True)
        ]
        if amended is not None:
            counting = self._store.derived_metrics.derived_codes_of(event.metric_code)
            events.insert(0, amended)
            events += [  # the store copies a new event only to metrics that are still derived
                msgspec.structs.replace(
                    amended,
                    metric_code=counterpart.metric_code,
                    id=id_of_amended(counterpart.partition, counterpart.offset),
                )
                for counterpart in plan.subtracted
                if counterpart.metric_code not in counting
            ]
        if entry is not None:
            entry = msgspec.structs.replace(entry, subject=f"the event at {place_of(event)}")
            events.append(audit.event_of(audit.finished(entry, entry.requested_ns)))
        refused = await self._own_events.store(self._partition, events, is_correction=True)
        for reason in refused.values():
            if reason is Reason.PERIOD_SEALED:
                self._check_adjustable(event.account_id, event.event_time_ns)
                raise sealed_error()
            if reason.rejected and reason not in {Reason.CONFLICT, Reason.REFUSED_TOGETHER}:
                raise InvalidRequestError(
                    f"the event can't be corrected this way: {outcome_text(reason)}",
                    details={"reason": int(reason)},
                )
        if 0 in refused:
            return None
        return VoidResult(event, self._call.reason, True, recounts=plan.recounts)

    async def _reservation_properties(self, event: EventRecord) -> dict[str, str]:
        """Return the properties that tell caps what a settled event inherited from its reservation.

        They are added to the event's voiding copy.
        """
        keys, found = (
            properties_used_by_caps(self._partition.judged.ledger, [event.account_id]),
            dict[str, str](),
        )
        for code, settled in settled_usage_among([event], keys or set()).items():
            if self._partition.fold.schemas.slot_of(grants_metric(code)) >= 0:
                ids = [encode_event_id(name) for _, name in settled.events]
                made = await self._events.read(grants_metric(code), times=settled.times, ids=ids)
                found = settled.properties_from(made).get(event.offset, {})
        extra_properties = {RESERVED + key: value for key, value in found.items()}
        return {
            key: value
            for key, value in extra_properties.items()
            if len(key.encode()) <= limits.PROPERTY_KEY_BYTES_MAX
        }

    def _part_for_copies(self, code: str) -> str:
        """Return the code of the part that holds a metric's voiding copies.

        Returns "" if there is no such part, or if its dimensions are out of date.
        """
        catalog = self._store.catalog
        metric, part = catalog.get(code), catalog.get(catalog.voids_of(code) or "")
        is_current = metric is not None and part is not None and part.schema.filters == metric.schema.filters
        return part.schema.code if is_current and part is not None else ""

    def _voiding_copy(self, event: EventRecord, part: str, extra_properties: dict[str, str]) -> Event:
        schemas = self._partition.fold.schemas
        undeclared = undeclared_dimensions(
            schemas, schemas.slot_of(event.metric_code), event.properties, event.offset
        )
        properties = copy_properties(
            event.properties,
            event.partition,
            event.offset,
            event.append_time_ns,
            self._call.reason,
            undeclared,
        )
        event_id = id_of_copy(event.partition, event.offset)
        return Event(
            event.account_id,
            part,
            event.value,
            event.event_time_ns,
            properties | extra_properties,
            id=event_id,
        )

    def _check_adjustable(self, account: int, time_ns: int) -> None:
        """Raise InvalidRequestError for a time in a sealed period, if the metric's amounts carry over."""
        metric, sealing_ns = self._metric, self._store.control_records.sealing_ns(self._partition)
        months = self._partition.judged.ledger.billings.months_of(account)
        if metric.schema.carries_over and time_ns < months.open_since(metric.schema, metric.zone, sealing_ns):
            raise sealed_change_error()


def _has_same_content(amended: Event, stored: EventRecord) -> bool:
    return (amended.value, amended.timestamp, amended.properties) == (
        stored.value,
        stored.event_time_ns,
        stored.properties,
    )


def _minimal_amendment(event: EventRecord, amended: Event) -> Amendment:
    """Return an amendment with only the changed fields, so that equal changes have equal terms."""
    value, time_ns = amended.value, amended.timestamp
    properties = dict.fromkeys(event.properties) | dict(amended.properties or {})
    return Amendment(
        value if isinstance(value, int) and value != event.value else None,
        None,
        time_ns if isinstance(time_ns, int) and time_ns != event.event_time_ns else None,
        {key: text for key, text in properties.items() if text != event.properties.get(key)},
    )
