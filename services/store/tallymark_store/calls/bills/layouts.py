"""Determines which bills and lines a query covers for an account.

Accounts with the same billing months share the result.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from itertools import pairwise
from typing import Final, NamedTuple

from tallymark_protocol.definitions.features import FeatureRecord, grants_metric, overage_metric
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotFoundError
from tallymark_protocol.messages import BillsRead, LineSource, View
from tallymark_protocol.metric_kinds import is_internal
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.account_months import MARGIN_NS, NO_BILLINGS, AccountMonths, Base, base_of
from tallymark_protocol.periods.bill_periods import (
    BillPeriod,
    bill_at,
    bill_periods,
    line_ranges,
    month_spec,
    named_month,
)
from tallymark_protocol.periods.boundaries import DAY_NS, Period, month_of, resolve
from tallymark_protocol.periods.names import OWN_KINDS, PeriodKind
from tallymark_protocol.periods.zones import TIME_END_NS, UTC, ZoneTable
from tallymark_protocol.totals.bill_lines import keys_for
from tallymark_store.calls.bills.cell_lines import LineCells, line_cells
from tallymark_store.engine.store import Store
from tallymark_store.partition.partition import Partition

_MONTHS_MAX: Final = 12  # calendar months that a question for all accounts may span
_MONTH_NS_MAX: Final = 35 * DAY_NS
_FORGOTTEN_NS: Final = 100 * DAY_NS  # what a billing was so long before a period makes no difference there


class Subject(NamedTuple):
    """A metric or a feature that bills have lines of."""

    source: LineSource
    record: MetricRecord  # of a feature: the metric of its overage
    base: Base
    zone: ZoneTable
    number: int  # the metric's slot, or the feature's place in the ledger; -1: the partition has none
    sealed_ns: int = 0  # of a feature: a grace time has closed the months that end before this instant


class Slot(NamedTuple):
    """A line that a bill may have."""

    subject: Subject
    start_ns: int
    end_ns: int
    is_sealed: bool
    cells: LineCells | None = None  # None: the line takes a query
    has_edges: bool = False  # whether a query reads raw events: it cuts a day of the metric, or counts a set


class Layout:
    """A bill without its figures. Its lines are worked out on first use: a closed bill needs none.

    Attributes:
        has_adjustments: False: the lines are only some of a metric's, and not its last one.
        is_before_signup: whether the account's first billing month follows under the same name.
    """

    def __init__(
        self,
        bill: BillPeriod,
        slots: Callable[[], list[Slot]],
        *,
        has_ended: bool,
        has_adjustments: bool = True,
    ) -> None:
        self.bill = bill
        self.has_ended = has_ended
        self.has_adjustments = has_adjustments
        self.is_before_signup = False
        self._make_slots = slots

    @cached_property
    def _slots(self) -> list[Slot]:
        return self._make_slots()

    @cached_property
    def usage(self) -> list[Slot]:
        """The lines of metrics."""
        return [slot for slot in self._slots if not slot.subject.source.is_feature]

    @cached_property
    def with_edges(self) -> list[Slot]:
        """The lines of metrics that may need raw events."""
        return [slot for slot in self.usage if slot.has_edges]

    @cached_property
    def filed(self) -> list[LineCells]:
        """The cells of those lines that may need files."""
        return [slot.cells for slot in self.usage if slot.cells is not None and slot.cells.filed]

    @cached_property
    def features(self) -> list[Slot]:
        """The lines of features."""
        return [slot for slot in self._slots if slot.subject.source.is_feature]


def subjects_of(store: Store, partition: Partition) -> list[Subject]:
    """Return all metrics, then all features with months."""
    records = sorted(store.catalog.all(), key=lambda record: record.schema.code)
    found = [metric_subject(partition, one) for one in records if not one.schema.is_internal]
    for feature in sorted(store.features.all(), key=lambda record: record.feature.code):
        overage = store.catalog.get(overage_metric(feature.feature.code))
        if feature.tracking_uids is not None and overage is not None:
            found.append(_feature_subject(store, partition, feature, overage))
    return found


def metric_subject(partition: Partition, record: MetricRecord) -> Subject:
    """Return a metric as a subject."""
    schema, fold = record.schema, partition.fold
    slot = fold.schemas.slot_of_uid(record.uid)
    # Releases without bills have exported calendar months by name. Other periods would overlap what was
    # invoiced.
    is_earlier = slot >= 0 and fold.schemas.offsets_of(slot)[0] < fold.rules.bills_offset
    base = None if is_earlier else base_of(schema, record.zone)
    source = LineSource(
        record.uid,
        schema.code,
        int(schema.agg_type),
        keys=[dimension.key for dimension in schema.filters],
        free=[not dimension.values for dimension in schema.filters],
        has_grace=schema.grace_seconds is not None,
    )
    return Subject(source, record, base or partial(month_of, zone=record.zone), record.zone, slot)


def _feature_subject(
    store: Store, partition: Partition, feature: FeatureRecord, overage: MetricRecord
) -> Subject:
    ledger = partition.judged.ledger
    place = ledger.feature_index_of(feature.uid)
    zone = feature.zone if place < 0 else ledger.features[place].zone
    source = LineSource(overage.uid, feature.feature.code, int(overage.schema.agg_type), is_feature=True)
    sealed_ns = store.ledger_keeper.sealed_ns(partition, feature)
    return Subject(source, overage, partial(month_of, zone=zone), zone, place, sealed_ns)


def is_wanted(source: LineSource, read: BillsRead) -> bool:
    """Return whether a read asks for the lines of a source."""
    asked = read.asked.features if source.is_feature else read.asked.metrics
    code = grants_metric(source.code) if source.is_feature else source.code
    return (asked is None or source.code in asked) and (
        read.asked.covered is None or code in read.asked.covered
    )


async def wanted_subjects(
    store: Store, partition: Partition, read: BillsRead
) -> tuple[list[Subject], list[Subject]]:
    """Return the subjects that a read asks for, and all subjects.

    Raises:
        NotFoundError: a metric or a feature that the read names doesn't exist.
        InvalidRequestError: bills have no lines of it.
    """
    others = []
    for code in read.asked.metrics or ():
        record = store.catalog.get(code) or await store.catalog.fetch(code)
        if record is None:
            raise NotFoundError(f"there is no metric {code!r:.80}", code=ErrorCode.UNKNOWN_METRIC)
        if is_internal(code):
            if not read.asked.by_line:
                raise InvalidRequestError(
                    f"bills have no line for the metric {code!r}: request a feature instead"
                )
            others.append(metric_subject(partition, record))
    for code in read.asked.features or ():
        check_has_months(await store.features.fetch(code), code)
        await store.catalog.fetch(overage_metric(code))
    everything = subjects_of(store, partition)
    return [one for one in (*everything, *others) if is_wanted(one.source, read)], everything


def check_has_months(record: FeatureRecord | None, code: str) -> None:
    """Check that a feature keeps months. Raises NotFoundError or InvalidRequestError."""
    if record is None:
        raise NotFoundError(f"there is no feature {code!r:.80}", code=ErrorCode.NOT_FOUND)
    if record.tracking_uids is None and not record.feature.draws:
        raise InvalidRequestError(f"no metric draws on the feature {code!r}, so it has no usage")
    if record.tracking_uids is None:
        raise InvalidRequestError(
            f"the feature {code!r} was saved by a release without monthly usage tracking: update it once, "
            "even with unchanged settings"
        )


class Layouts:
    """Finds the layouts of one read. Raises InvalidRequestError where the period is none, or too long.

    Args:
        partition: that is read.
        read: the call.
        subjects: the wanted ones, and all.
        now_ns: the present by the log.
        sealing_ns: the time by which periods are sealed.

    Attributes:
        ends: the range in which the bills of all accounts end, but for the difference of their zones.
        month: that names all bills, if the period is a month.
        common: the layouts of accounts without a billing day.
        is_long: whether the period has more months than a question for all accounts may.
    """

    def __init__(
        self,
        partition: Partition,
        read: BillsRead,
        subjects: tuple[Sequence[Subject], Sequence[Subject]],
        now_ns: int,
        sealing_ns: int,
    ) -> None:
        self._fold = partition.fold
        self._wanted, self._everything = subjects
        self._now_ns, self._sealing_ns = now_ns, sealing_ns
        self._ended_ns = min(read.ended_ns or now_ns, now_ns)
        self._has_usage = read.view is not View.JOINED
        self._group_by = None if read.view else read.asked.group_by
        # Nothing can change in earlier bills and lines, whose days retention may have deleted.
        horizons = self._fold.rules.horizons
        self._first_ns = horizons.reviewed_ns if read.view is View.REVIEW else 0
        self._first_month = horizons.month if read.view is View.JOINED else 0
        self._spec = read.asked.period
        self._line: Subject | None = None  # whose own periods the read means
        if read.asked.by_line and len(self._wanted) == 1:
            (subject,) = self._wanted
            month = named_month(self._spec, now_ns, subject.zone)
            is_billed = subject.source.is_feature or not is_internal(subject.source.code)
            if month is not None and is_billed:
                self._spec = month_spec(month)
            else:
                self._line = subject
        self.ends = resolve(self._spec, now_ns, PeriodType.CALENDAR, 1, UTC)
        self._floor_ns = self.ends.start_ns - _FORGOTTEN_NS
        if self._spec.kind in OWN_KINDS:
            self.ends = Period(now_ns - _MONTH_NS_MAX, now_ns + _MONTH_NS_MAX)
        self.month = None if self._line is not None else named_month(self._spec, now_ns)
        self._known: dict[object, list[Layout]] = {}
        self.is_long = len(NO_BILLINGS.named(self._spec, now_ns, UTC)) > _MONTHS_MAX
        if self.is_long and self._line is None and read.accounts is None:
            raise _too_long()
        self.common = self._layouts(NO_BILLINGS)

    def of(self, months: AccountMonths) -> list[Layout]:
        """Return the layouts of an account."""
        if not months.billings:
            return self.common
        floor_ns = self._floor_ns
        key = tuple(
            [
                (max(one.from_ns, floor_ns), one.day, one.clock_ns, id(one.zone), max(one.set_ns, floor_ns))
                for one in months.billings
            ]
        )
        found = self._known.get(key)
        if found is None:
            found = self._known[key] = self._layouts(months)
        return found

    def check_kept(self, accounts: list[int] | None) -> None:
        """Refuse a read of some accounts, or of all, that has a bill which retention has deleted.

        Raises InvalidRequestError.
        """
        horizons, months_of = self._fold.rules.horizons, self._fold.billings.months_of
        if not horizons.month:
            return
        found = (
            self.common if accounts is None else [one for own in accounts for one in self.of(months_of(own))]
        )
        for bill in (layout.bill for layout in found):
            # A line of a period that no bill has is of no month.
            if bill.month < horizons.month if bill.month >= 0 else bill.end_ns <= horizons.start_ns:
                raise horizons.deleted_error()

    def _layouts(self, months: AccountMonths) -> list[Layout]:
        if self._line is not None:
            found = [self._of_range(months, self._line, one) for one in self._own_ranges(months, self._line)]
        else:
            found = [
                Layout(bill, partial(self._slots, months, bill), has_ended=self._has_ended(months, bill))
                for bill in bill_periods(months, self._spec, self._now_ns)
                if bill.month >= self._first_month and not (self._first_ns and bill.start_ns < self._first_ns)
            ]
        for one, following in pairwise(found):
            is_first = following.bill.is_own and not one.bill.is_own
            one.is_before_signup = is_first and one.bill.month == following.bill.month
        return found

    def filled(self, layout: Layout) -> Layout:
        """Return a layout whose lines may be read. Those of a long period are kept for one bill at a time."""
        return copy.copy(layout) if self.is_long else layout

    def _slots(self, months: AccountMonths, bill: BillPeriod) -> list[Slot]:
        return [
            self._slot(months, subject, one)
            for subject in self._wanted
            if self._has_usage or subject.source.is_feature
            for one in self._ranges(months, bill, subject)
            if not self._first_ns or one.start_ns >= self._first_ns
        ]

    def _ranges(self, months: AccountMonths, bill: BillPeriod, subject: Subject) -> list[Period]:
        """Return the ranges of a bill's lines.

        The current bill has the running ones, though a 30-day window may end in the next month.
        """
        if self._spec.kind is PeriodKind.CURRENT_BILLING_PERIOD:
            return [months.month_at(self._now_ns, subject.base)]
        return line_ranges(months, bill, subject.base, subject.zone)

    def _has_ended(self, months: AccountMonths, bill: BillPeriod) -> bool:
        """Return whether a bill and all lines that it may have are over."""
        if bill.is_bounded or not 0 <= self._ended_ns - bill.end_ns < MARGIN_NS:
            return bill.end_ns <= self._ended_ns
        ranges = (
            one
            for subject in self._everything
            for one in line_ranges(months, bill, subject.base, subject.zone)
        )
        return all(one.end_ns <= self._ended_ns for one in ranges)

    def _own_ranges(self, months: AccountMonths, subject: Subject) -> list[Period]:
        """Return the ranges that a period which is no month's name means for a metric or a feature."""
        spec, schema = self._spec, subject.record.schema
        if subject.source.is_feature:
            return months.named(spec, self._now_ns, subject.zone)
        base = base_of(schema, subject.zone)
        if not months.billings or (base is None and spec.kind in OWN_KINDS):
            return [resolve(spec, self._now_ns, schema.period_type, schema.billing_cycle_day, subject.zone)]
        if self.is_long:
            raise _too_long()
        return months.named(spec, self._now_ns, subject.zone, base)

    def _of_range(self, months: AccountMonths, subject: Subject, period: Period) -> Layout:
        """Return the layout with one line, of the bill that has this line, or of none."""
        slots = [self._slot(months, subject, period)]
        is_billed = subject.source.is_feature or not is_internal(subject.source.code)
        for shift_ns in (0, -MARGIN_NS, MARGIN_NS) if is_billed else ():
            bill = bill_at(months, period.end_ns - 1 + shift_ns)
            if period in (ranges := line_ranges(months, bill, subject.base, subject.zone)):
                has_ended = self._has_ended(months, bill)
                return Layout(bill, slots.copy, has_ended=has_ended, has_adjustments=period == ranges[-1])
        bill = BillPeriod(-1, period.start_ns, period.end_ns, is_own=False, is_bounded=True)
        return Layout(bill, slots.copy, has_ended=period.end_ns <= self._now_ns, has_adjustments=False)

    def _slot(self, months: AccountMonths, subject: Subject, period: Period) -> Slot:
        if subject.source.is_feature:
            return Slot(subject, period.start_ns, period.end_ns, period.end_ns < subject.sealed_ns)
        is_sealed = period.end_ns <= months.open_since(subject.record.schema, subject.zone, self._sealing_ns)
        cells, has_edges = None, self._has_edges(months, subject, period)
        if subject.number >= 0:
            cells = line_cells(self._fold, subject.number, months, period, self._now_ns)
        if cells is not None and cells.has(keys_for(subject.source, self._group_by)):
            has_edges = False
        return Slot(subject, period.start_ns, period.end_ns, is_sealed, cells, has_edges)

    def _has_edges(self, months: AccountMonths, subject: Subject, period: Period) -> bool:
        if (
            not months.billings
            or subject.number < 0
            or not 0 <= period.start_ns < period.end_ns < TIME_END_NS
        ):
            return False
        return subject.record.schema.aggregation.counts_distinct or any(
            self._fold.schemas.day_of(subject.number, one)[0] != one
            for one in (period.end_ns, period.start_ns)
        )


def _too_long() -> InvalidRequestError:
    return InvalidRequestError(
        f"billing months can be listed for at most {_MONTHS_MAX} calendar months at a time"
    )
