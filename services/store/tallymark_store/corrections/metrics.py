"""A point-in-time view of the metrics that a correction affects in a partition. Thread-safe."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.definitions.loads import BACKFILL_PREFIX
from tallymark_protocol.definitions.metrics import Part
from tallymark_protocol.messages import EventRecord
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.account_months import NO_BILLINGS, AccountMonths
from tallymark_protocol.rules.corrections import sealed_change_error
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.metrics.parts import counts_at


class SlotEvent(NamedTuple):
    """A stored event, with the slot of the metric or part that it was stored for."""

    slot: int
    event: EventRecord


class AffectedMetrics:
    """The corrected metric, its derived metrics, and the parts of all of them.

    Args:
        schemas: the partition's metric definitions, which are copied.
        slots: the slot of the corrected metric, followed by the slots of its derived metrics.
        uids: further metrics that have events which an earlier correction covered.
        sealing_ns: the time that decides which periods are sealed.
        months_of: returns an account's billing months, as `BillingDays.snapshot` does.
    """

    def __init__(
        self,
        schemas: SchemaTable,
        slots: Sequence[int],
        uids: Sequence[int],
        sealing_ns: int,
        months_of: Callable[[int], AccountMonths],
    ) -> None:
        self.schemas = schemas.copy()
        self.slots = list(slots)
        self._parts = {one.slot: (slot, one.part) for slot in slots for one in schemas.parts_of(slot)}
        self.all_slots = sorted({*slots, *self._parts, *map(schemas.slot_of_uid, uids)} - {-1})
        self.months_of = months_of
        self.sealing_ns = sealing_ns
        self._open_ns = self._open_starts(schemas, sealing_ns)
        self._own_open_ns: dict[int, dict[int, int]] = {}  # `_open_ns` of each account with a billing day

    def _open_starts(
        self, schemas: SchemaTable, sealing_ns: int, months: AccountMonths = NO_BILLINGS
    ) -> dict[int, int]:
        records = {slot: schemas.record(slot) for slot in self.slots}
        return {
            slot: months.open_since(record.schema, record.zone, sealing_ns)
            for slot, record in records.items()
        }

    def is_current(self, schemas: SchemaTable, sealing_ns: int) -> bool:
        """Return whether no metric has changed and no period was sealed since this view was made."""
        return self._open_ns == self._open_starts(schemas, sealing_ns) and all(
            (self.schemas.record(slot), self.schemas.parts_of(slot))
            == (schemas.record(slot), schemas.parts_of(slot))
            for slot in self.all_slots
        )

    def are_months_current(
        self, accounts: Iterable[int], months_of: Callable[[int], AccountMonths], sealing_ns: int
    ) -> bool:
        """Return whether the accounts' billing months are unchanged, and none of them was sealed since."""
        return all(
            (months := months_of(account)).billings == self.months_of(account).billings
            and (
                not months.billings
                or self._open_starts(self.schemas, sealing_ns, months) == self._open_starts_of(account)
            )
            for account in accounts
        )

    def _open_starts_of(self, account: int) -> dict[int, int]:
        months = self.months_of(account)
        if months.billings and account not in self._own_open_ns:
            self._own_open_ns[account] = self._open_starts(self.schemas, self.sealing_ns, months)
        return self._own_open_ns.get(account, self._open_ns)

    def period_of(self, slot: int, account: int, time_ns: int) -> tuple[int, int]:
        """Return the billing period that contains an instant, for an account and a metric.

        If a billing month is partly sealed, returns only its sealed or its open portion.
        """
        months, record = self.months_of(account), self.schemas.record(slot)
        if not months.billings:
            return self.schemas.billing_period_of(slot, time_ns)
        period, open_ns = (
            months.period_at(record.schema, record.zone, time_ns),
            self._open_starts_of(account)[slot],
        )
        if time_ns < open_ns:
            return period.start_ns, min(period.end_ns, open_ns)
        return max(period.start_ns, open_ns), period.end_ns

    def aggregation(self, slot: int) -> Aggregation:
        """Return the aggregation of a slot."""
        return self.schemas.record(slot).schema.aggregation

    def parts(self, slot: int, *, subtract: bool) -> list[tuple[int, Part]]:
        """Return the slots and parts of a metric's loads, or with `subtract` those of its voided events."""
        return [(one.slot, one.part) for one in self.schemas.parts_of(slot) if one.part.subtracts == subtract]

    def backfill_slots(self, slot: int) -> list[int]:
        """Return the slots of a derived metric's loads that were backfilled from the corrected metric."""
        name = BACKFILL_PREFIX + self.schemas.record(self.slots[0]).schema.code
        return [one for one, part in self.parts(slot, subtract=False) if part.name == name]

    def owner_slot(self, item: SlotEvent) -> int:
        """Return the slot of the metric that an event counts for; -1 if it is outside its load's range."""
        return self.owner_slot_at(item.slot, item.event.account_id, item.event.event_time_ns)

    def owner_slot_at(self, slot: int, account: int, time_ns: int) -> int:
        """Like `owner_slot`, for an event with the given slot, account and event time."""
        if slot in self._open_ns:
            return slot
        owner, part = self._parts.get(slot, (-1, None))
        if part is not None and part.switches:
            part = dict(self.schemas.parts_for_account(owner, self.months_of(account)))[slot]
        return owner if part is not None and counts_at(part, time_ns) else -1

    def load_name(self, slot: int) -> str:
        """Return the name of the load in a slot, or "" if the slot holds a metric's own events."""
        return self._parts[slot][1].name if slot in self._parts else ""

    def check_adjustable(self, item: SlotEvent, time_ns: int) -> None:
        """Refuse to correct an event in a sealed period if the metric's amounts carry over.

        Raises InvalidRequestError.
        """
        schema = self.schemas.record(item.slot).schema
        if schema.carries_over and self.is_sealed(item.slot, item.event.account_id, time_ns):
            raise sealed_change_error()

    def is_sealed(self, slot: int, account: int, time_ns: int) -> bool:
        """Return whether an event time lies in a sealed period, for a slot and an account."""
        owner = self._parts[slot][0] if slot in self._parts else slot
        return time_ns < self._open_starts_of(account).get(owner, 0)

    def has_daily_periods(self, slot: int) -> bool:
        """Return whether the billing periods of a slot's metric are days.

        Such periods are sealed long before the end of their bill line, which covers a month.
        """
        owner = self._parts[slot][0] if slot in self._parts else slot
        return self.schemas.record(owner).schema.period_type is PeriodType.DAY
