"""A partition's metrics at one offset in its log, as arrays for the core.

Each metric uid has a **slot**, numbered in log order and never freed. A code that is deleted and created
again gets a new uid and a new slot, so the events of the two metrics never mix. A new version of a uid
updates its slot: it appends or retires thresholds, and newly declared dimension values get the offset from
which they count as declared. A grace period can be set once, and applies to the events after that record.

All other properties of a uid are immutable. New clock changes for a metric's time zone arrive in a record
that states when they take effect (`zone_from_ns`); without that field the slot keeps its zone. A slot can
therefore have two sets of boundaries. `arrays` holds the cell boundaries, which never move once an event may
lie after them (see `clock_changes`). `calendar` holds the time zone's boundaries, which are used to seal
periods and to display them. The two sets differ in at most a few past periods.

Periods and days with arithmetic boundaries (UTC days, fixed 30 days, lifetime) need no table. For the others,
all boundaries up to the end of 64-bit time are computed once per (zone, period type, cycle day) and shared. A
lookup estimates the index from the average length and then walks one or two steps. Each slot caches its last
result.

The leader's judge and the fold each have their own table, because the judge is at the end of the log and the
fold is at the applied offset.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import operator
import weakref
from collections.abc import Hashable
from typing import Any, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import Metric, Threshold
from tallymark_core.library import ArrayGroup, Structure, core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.chunks import payload
from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.definitions.metrics import MetricRecord, Part, check_thresholds_update
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError
from tallymark_protocol.metric_kinds import AUDIT_CODE, MetricKind, kind_of
from tallymark_protocol.model import AlertThreshold, MetricSchema, PeriodType
from tallymark_protocol.periods.account_months import AccountMonths, is_monthly
from tallymark_protocol.periods.boundaries import day_starts, period_starts
from tallymark_protocol.periods.zones import TIME_END_NS, UTC, ZoneTable
from tallymark_protocol.rules.joins import is_joinable
from tallymark_store.fold.metrics.clock_changes import combined_boundaries
from tallymark_store.fold.metrics.parts import for_account
from tallymark_store.fold.tables.cells import signed

Ints = npt.NDArray[np.int64]

DAY_NS = 86_400 * 10**9
FIXED_PERIOD_NS = 30 * DAY_NS

# The kinds of boundaries between a metric's periods or days.
K_FIXED = 0  # multiples of a length since 1970
K_LIFETIME = 1
K_TABLE = 2

# What a metric's events are: usage, a feature's overage, or a feature's alerts. The core has the same values.
ROLE_USAGE, ROLE_OVERAGE, ROLE_ALERTS = range(3)
# Whether a metric has no cells for accounts' billing months, has such cells, or is also billed by them. The
# core has the same values.
MONTHS_IGNORED, MONTHS_COUNTED, MONTHS_BILLED = range(3)

_END = TIME_END_NS
_immutable_fields = operator.attrgetter(
    "code", "agg_type", "period_type", "billing_cycle_day", "unique_type", "time_unit", "ends_with_period"
)
_CACHED_TABLES_MAX = 1_024  # the maximum number of cached metric tables of payloads
_CACHED_TABLE_BYTES_MAX = 4_096  # the maximum size of a cached metric table
# Partitions share their `bounds` arrays: a zone's days take 850 KB, and the partitions of a process mostly
# need the same tables in the same order.
_SHARED_BOUNDS: weakref.WeakValueDictionary[Hashable, Ints] = weakref.WeakValueDictionary()


class SchemaArrays(ArrayGroup):
    """The arrays passed to the core as `tm_schemas`.

    Attributes:
        slots: a row of `layouts.Metric` for each slot.
        bounds: concatenated tables of boundaries. Each table has the starts, then the exclusive last end.
        cache: scratch, int64[n, 4]; each thread needs its own (see `SchemaTable.with_own_cache`).
        uids: uint64[n].
        thresholds: THRESHOLD_POSITIONS_MAX rows of `layouts.Threshold` for each slot.
    """

    slots: Ints
    bounds: Ints
    cache: Ints
    uids: npt.NDArray[np.uint64]
    thresholds: Ints

    def _as_native(self) -> Structure:
        return core.structures["schemas"](
            metrics=self.slots,
            bounds=self.bounds,
            cache=self.cache,
            uids=self.uids,
            thresholds=self.thresholds,
            count=len(self.slots),
        )


def period_bounds(arrays: SchemaArrays, slot: int, time: int) -> tuple[int, int]:
    """Return the billing period [start, end) of a slot that contains `time` (0 <= time)."""
    return _day_or_period_bounds(arrays, slot, time, is_day=False)


def day_bounds(arrays: SchemaArrays, slot: int, time: int) -> tuple[int, int]:
    """Return the day [start, end) of a slot's zone that contains `time` (0 <= time)."""
    return _day_or_period_bounds(arrays, slot, time, is_day=True)


def _day_or_period_bounds(arrays: SchemaArrays, slot: int, time: int, *, is_day: bool) -> tuple[int, int]:
    found = np.empty(2, dtype=np.int64)
    core.day_or_period_bounds(arrays.native, int(slot), int(time), is_day, found)
    start, end = found.tolist()
    return start, end


# Cached: a zone's 107,000 days take 0.1 s to compute, and every partition needs the same table.
@functools.lru_cache(maxsize=64)
def _compute_boundaries(
    period: tuple[PeriodType, int] | None, name: str, instants: tuple[int, ...], offsets: tuple[int, ...]
) -> Ints:
    zone = ZoneTable(name=name, instants=list(instants), offsets=list(offsets))
    starts = day_starts(zone, _END) if period is None else period_starts(period[0], period[1], zone, _END)
    table = np.array([*starts, _END], dtype=np.int64)
    table.setflags(write=False)
    return table


def _match_adjacent_boundaries(boundaries: Ints, starts: Ints, ends: Ints) -> npt.NDArray[np.bool_]:
    """Return whether each range [starts, ends) reaches from one boundary to the next."""
    # The index -1 wraps around to the last boundary, which can't equal the start.
    index = boundaries[:-1].searchsorted(starts, side="right") - 1
    found: npt.NDArray[np.bool_] = (boundaries[index] == starts) & (boundaries[index + 1] == ends)
    return found


def _append_zero_rows(array: npt.NDArray[Any], rows: int) -> npt.NDArray[Any]:
    """Return a copy of an array with `rows` rows of zeros appended."""
    longer = np.zeros((len(array) + rows, *array.shape[1:]), array.dtype)
    longer[: len(array)] = array
    return longer


def _role_for_code(code: str) -> int:
    if kind_of(code) is MetricKind.ALERTS:
        return ROLE_ALERTS
    return ROLE_OVERAGE if kind_of(code) is MetricKind.OVERAGE else ROLE_USAGE


def _billing_month_mode(schema: MetricSchema) -> int:
    if not is_joinable(schema.code) and not is_part(schema.code):  # the metric appears on no bill
        return MONTHS_IGNORED
    return MONTHS_BILLED if is_monthly(schema) else MONTHS_COUNTED


class SlotPart(NamedTuple):
    """A part of a metric: the slot with the part's events, and the time ranges in which they count."""

    slot: int
    part: Part


class PayloadMetrics(NamedTuple):
    """A payload's metric table, resolved against the partition's metrics."""

    slots: Ints  # the slot of each entry in the metric table; -1 for an unknown metric
    native: Structure  # the slots and the schemas, for the core
    thresholds: int  # the most alert records that one event can raise
    dimensions: int  # the most dimensions of any of the metrics
    has_unknown: bool  # whether a metric is unknown
    has_voids: bool  # whether any metric is a part that holds copies of voided events


class SchemaTable:
    """The metrics of one partition; see the module's docstring. Read `arrays` again after every `put`."""

    def __init__(self) -> None:
        self.count = 0  # the number of slots
        self.changes = 0  # how often `put` was called
        self.carries_over = False  # whether any metric's level carries over from one period to the next
        self.has_grace = False  # whether any metric seals its periods
        self.may_alert = False  # whether an event of any metric can raise an alert
        self._alerts_each: dict[int, int] = {}  # by slot: the most alert records that one event can raise
        self._voids_uids: frozenset[int] = frozenset()  # the uids of the parts that hold voided events
        self._sealed_carrying: set[int] = set()
        self.arrays = SchemaArrays(
            np.zeros((0, Metric.WORDS), dtype=np.int64),
            np.zeros(0, dtype=np.int64),
            np.zeros((0, 4), dtype=np.int64),
            np.zeros(0, dtype=np.uint64),
            np.zeros((0, Threshold.WORDS), dtype=np.int64),
        )
        self._records: list[MetricRecord] = []  # by slot: the current version
        # Per slot and dimension: value -> the offset from which it counts as declared.
        self._declared: list[list[dict[str, int]]] = []
        self._first_offsets: list[int] = []  # by slot: the offset of the record that created the slot
        self._slot_of_uid: dict[int, int] = {}
        self._slot_of_code: dict[str, int] = {}  # live metrics only
        # The location of each table in `bounds`; see `_add_bounds`.
        self._locations: list[tuple[int, int, int]] = []
        # The same locations, by period and zone.
        self._tables: dict[tuple[Any, ...], tuple[int, int, int]] = {}
        self._bounds_key: tuple[Hashable, ...] = ()  # the keys of the tables in `bounds`, in their order
        # By slot: the period and day columns of `layouts.Metric` under the time zone's current rules. A slot
        # has an entry only if the boundaries of its cells differ from these.
        self._calendars: dict[int, Ints] = {}
        self._calendar: SchemaArrays | None = None  # the cache of the property `calendar`
        # The cache of `metrics_of`. The key is a payload's metric count (two bytes) and its metric table.
        self.known_metrics: dict[bytes, PayloadMetrics] = {}
        self._parts: dict[int, tuple[SlotPart, ...]] = {}  # the cache of `parts_of`, by slot
        self._with_equal_parts: dict[int, bool] = {}  # the cache of `parts_have_same_bounds`, by slot

    # ------------------------------------------------------------ writing

    def put(self, record: MetricRecord, offset: int) -> int:
        """Apply the schema record at `offset` and return its slot.

        A version older than the current version is ignored.

        Raises:
            RemoteProtocolError: the new version breaks a rule of `schema.check_update`.
        """
        self.changes += 1
        self.known_metrics.clear()
        self._parts.clear()
        self._with_equal_parts.clear()
        self._calendar = None
        slot = self._slot_of_uid.get(record.uid, -1)
        if slot < 0:
            slot = self._add_metric(record, offset)
        elif record.deleted:
            self._records[slot] = msgspec.structs.replace(self._records[slot], deleted=True)
        elif record.version >= self._records[slot].version:
            self._update_metric(slot, record, offset)
        else:
            return slot
        self._alerts_each[slot] = len(self._records[slot].schema.thresholds)
        if not self._alerts_each[slot] and self.role_of(slot) == ROLE_ALERTS:
            self._alerts_each[slot] = 1
        self.may_alert |= self._alerts_each[slot] > 0
        self._voids_uids |= {part.uid for part in record.parts if part.subtracts}
        if record.schema.carries_over and record.schema.grace_seconds is not None:
            self._sealed_carrying.add(slot)
        code = record.schema.code
        if not record.deleted:
            # A uid is the etcd revision at which the metric was created, so the higher of two uids with the
            # same code is the live metric.
            other = self._slot_of_code.get(code, -1)
            if other < 0 or self._records[other].uid <= record.uid:
                self._slot_of_code[code] = slot
        elif self._slot_of_code.get(code) == slot:
            del self._slot_of_code[code]
        return slot

    def _add_metric(self, record: MetricRecord, offset: int) -> int:
        schema = record.schema
        slot = self.count
        calendar, old = self._add_calendar(schema, record.zone), self.arrays
        self.arrays = SchemaArrays(
            _append_zero_rows(old.slots, 1),
            old.bounds,
            _append_zero_rows(old.cache, 1),
            _append_zero_rows(old.uids, 1),
            _append_zero_rows(old.thresholds, limits.THRESHOLD_POSITIONS_MAX),
        )
        self.arrays.uids[slot] = record.uid
        row = self.arrays.slots[slot]
        row[Metric.AGGREGATION] = int(schema.agg_type)
        row[Metric.UNIQUE_TYPE] = int(schema.unique_type)
        row[Metric.DIMENSIONS] = len(schema.filters)
        row[Metric.GRACE_NS] = -1 if schema.grace_seconds is None else schema.grace_seconds * 10**9
        row[Metric.ROLE] = _role_for_code(schema.code)
        row[Metric.MONTHS] = _billing_month_mode(schema)
        row[Metric.CARRIES_OVER] = schema.carries_over
        row[Metric.IS_AUDIT_LOG] = schema.code == AUDIT_CODE
        row[Metric.PERIOD_KIND :] = calendar
        self.carries_over |= schema.carries_over
        self.count += 1
        self.has_grace = self.has_grace or schema.grace_seconds is not None
        self._slot_of_uid[record.uid] = slot
        self._records.append(
            msgspec.structs.replace(record, schema=msgspec.structs.replace(schema, thresholds=[]))
        )
        self._declared.append([dict.fromkeys(f.values, offset) for f in schema.filters])
        self._first_offsets.append(offset)
        self._put_thresholds(slot, schema.thresholds)
        self._records[slot] = msgspec.structs.replace(record, zone_from_ns=None)
        return slot

    def _update_metric(self, slot: int, record: MetricRecord, offset: int) -> None:
        first = self._records[slot]
        old, new = first.schema, record.schema
        has_other_grace = old.grace_seconds not in {None, new.grace_seconds}
        if (
            has_other_grace
            or _immutable_fields(old) != _immutable_fields(new)
            or [f.key for f in old.filters] != [f.key for f in new.filters]
        ):
            raise RemoteProtocolError(
                f"metric {record.uid} changed what can't change in version {record.version}"
            )
        if any(bool(a.values) != bool(b.values) for a, b in zip(old.filters, new.filters, strict=True)):
            raise RemoteProtocolError(f"metric {record.uid} changed a dimension to or from any value")
        self._put_thresholds(slot, new.thresholds)
        if new.grace_seconds is not None:
            self.arrays.slots[slot, Metric.GRACE_NS] = new.grace_seconds * 10**9
            self.has_grace = True
        for declared, dimension in zip(self._declared[slot], new.filters, strict=True):
            for value in dimension.values:
                declared.setdefault(value, offset)
        zone = first.zone
        if record.zone_from_ns is not None and record.zone != zone:
            zone = record.zone
            self._apply_new_zone_rules(slot, old, zone, record.zone_from_ns)
        self._records[slot] = msgspec.structs.replace(record, zone=zone, zone_from_ns=None)

    def _apply_new_zone_rules(self, slot: int, schema: MetricSchema, zone: ZoneTable, from_ns: int) -> None:
        """Apply a zone's new rules to the days and periods that begin at or after `from_ns`."""
        row = self.arrays.slots[slot]
        calendar = self._add_calendar(schema, zone)
        cells = calendar.copy()
        for kind, last in ((Metric.PERIOD_KIND, Metric.PERIOD_STEP), (Metric.DAY_KIND, Metric.DAY_STEP)):
            columns = slice(kind - Metric.PERIOD_KIND, last + 1 - Metric.PERIOD_KIND)
            if np.array_equal(row[Metric.PERIOD_KIND :][columns], calendar[columns]):
                continue
            new = self._boundary_table(calendar[columns])
            boundaries = combined_boundaries(
                self._boundary_table(row[Metric.PERIOD_KIND :][columns]), new, from_ns
            )
            if boundaries is not new:
                cells[columns] = (
                    K_TABLE,
                    *self._add_bounds(boundaries, hashlib.sha256(boundaries.tobytes()).digest()),
                )
        row[Metric.PERIOD_KIND :] = cells
        self.arrays.cache[slot] = 0
        self._calendars.pop(slot, None)
        if not np.array_equal(cells, calendar):
            self._calendars[slot] = calendar

    def _boundary_table(self, columns: Ints) -> Ints:
        """Return the boundaries that a slot's day or period columns describe: starts, then TIME_END_NS."""
        kind, first, count, _ = columns.tolist()
        if kind != K_TABLE:
            # Days are the only fixed-length kind that depends on the zone, and their length is fixed only in
            # UTC.
            assert (kind, first) == (K_FIXED, DAY_NS), "only days and tables change with a zone's clocks"
            return _compute_boundaries(None, UTC.name, tuple(UTC.instants), tuple(UTC.offsets))
        return self.arrays.bounds[first : first + count + 1]

    def _add_calendar(self, schema: MetricSchema, zone: ZoneTable) -> Ints:
        """Add a time zone's boundaries to `bounds`. Return the period and day columns of a `Metric` row."""
        row = np.zeros(Metric.WORDS, dtype=np.int64)
        utc = not zone.instants and zone.offsets == [0]
        if schema.period_type == PeriodType.LIFETIME:
            row[Metric.PERIOD_KIND] = K_LIFETIME
        elif schema.period_type == PeriodType.FIXED_30_DAYS:
            row[Metric.PERIOD_FIRST] = FIXED_PERIOD_NS
        elif schema.period_type == PeriodType.DAY and utc:
            row[Metric.PERIOD_FIRST] = DAY_NS
        else:
            row[Metric.PERIOD_KIND] = K_TABLE
            days = schema.period_type == PeriodType.DAY
            period = None if days else (PeriodType(schema.period_type), schema.billing_cycle_day)
            row[Metric.PERIOD_FIRST : Metric.PERIOD_STEP + 1] = self._add_zone_boundaries(period, zone)
        if utc:
            row[Metric.DAY_FIRST] = DAY_NS
        else:
            row[Metric.DAY_KIND] = K_TABLE
            row[Metric.DAY_FIRST : Metric.DAY_STEP + 1] = self._add_zone_boundaries(None, zone)
        return row[Metric.PERIOD_KIND :]

    def _put_thresholds(self, slot: int, thresholds: list[AlertThreshold]) -> None:
        """Append a metric's new thresholds, and update which thresholds are retired.

        Cells refer to thresholds by index, so the existing thresholds must keep their indexes.
        """
        known = self._records[slot]
        try:
            check_thresholds_update(known.schema.thresholds, thresholds)
        except InvalidRequestError as error:
            raise RemoteProtocolError(f"metric {known.uid} changed its existing thresholds") from error
        if len(thresholds) > limits.THRESHOLD_POSITIONS_MAX:
            raise RemoteProtocolError(f"metric {known.uid} has too many thresholds")
        for i, threshold in enumerate(thresholds):
            if not 0 < threshold.value <= int128.MAX:
                raise RemoteProtocolError(f"threshold {threshold.code!r} isn't positive and below 2^127")
            row = self.arrays.thresholds[slot * limits.THRESHOLD_POSITIONS_MAX + i]
            row[Threshold.VALUE_LO] = signed(threshold.value & (2**64 - 1))
            row[Threshold.VALUE_HI] = threshold.value >> 64
            row[Threshold.RECURRING] = int(threshold.recurring)
            row[Threshold.RETIRED] = int(threshold.retired)
        self.arrays.slots[slot, Metric.THRESHOLDS] = len(thresholds)

    def _add_zone_boundaries(
        self, period: tuple[PeriodType, int] | None, zone: ZoneTable
    ) -> tuple[int, int, int]:
        key = (period, zone.name, tuple(zone.instants), tuple(zone.offsets))
        if key not in self._tables:
            self._tables[key] = self._add_bounds(_compute_boundaries(*key), key)
        return self._tables[key]

    def _add_bounds(self, table: Ints, key: Hashable) -> tuple[int, int, int]:
        """Add a table of boundaries to `bounds`, unless it is there already. `key` identifies the table.

        Return the table's start in `bounds`, its number of intervals, and their average length.
        """
        count, bounds = len(table) - 1, self.arrays.bounds
        for location in self._locations:
            if location[1] == count and np.array_equal(bounds[location[0] : location[0] + len(table)], table):
                return location
        # The end of time truncates the last period, so that period is left out of the average.
        step = (int(table[-2]) - int(table[0])) // max(count - 1, 1)
        self._locations.append((len(bounds), count, max(step, 1)))
        self._bounds_key += (key,)
        longer = _SHARED_BOUNDS.get(self._bounds_key) if len(bounds) else table
        if longer is None:
            longer = _SHARED_BOUNDS[self._bounds_key] = np.concatenate((bounds, table))
            longer.setflags(write=False)
        self.arrays = self.arrays.replace(bounds=longer)
        return self._locations[-1]

    def copy(self) -> SchemaTable:
        """Return a copy that shares no mutable arrays with this table."""
        # Records and boundaries are immutable, so the copy shares them. `known_metrics` refers to this
        # table's arrays, so the copy starts with an empty cache.
        shared: dict[int, Any] = {
            id(one): one for one in (*self._records, self.arrays.bounds, self._bounds_key)
        }
        return copy.deepcopy(self, shared | {id(self.known_metrics): {}})

    # ------------------------------------------------------------ reading

    @property
    def uids(self) -> npt.NDArray[np.uint64]:
        """By slot, the metric's uid."""
        return self.arrays.uids

    @property
    def agg_types(self) -> Ints:
        """By slot, the metric's `AggType`."""
        return self.arrays.slots[:, Metric.AGGREGATION]

    def slot_of(self, code: str) -> int:
        """Return the slot of the live metric with this code, -1 if there is none."""
        return self._slot_of_code.get(code, -1)

    def slot_of_uid(self, uid: int) -> int:
        """Return the slot of a metric, deleted or not, -1 if the log has none with this uid."""
        return self._slot_of_uid.get(uid, -1)

    def resolve_codes(self, codes: list[str]) -> Ints:
        """Return the slots of codes, -1 for a code without a live metric."""
        return np.array([self._slot_of_code.get(code, -1) for code in codes], dtype=np.int64)

    def metrics_of(self, data: npt.NDArray[np.uint8], columns: Ints) -> PayloadMetrics:
        """Resolve the metric table of a validated payload.

        Don't change the result, because it is cached.
        """
        start, end = int(columns[payload.C_METRIC_ENDS]), int(columns[payload.C_PROPERTY_ENDS])
        # The metric table holds the codes and their end positions. The count makes the key unambiguous.
        key = int(columns[payload.C_METRICS]).to_bytes(2, "little") + data[start:end].tobytes()
        found = self.known_metrics.get(key)
        if found is None:
            found = self._build_payload_metrics(self.resolve_codes(payload.metric_codes(data, columns)))
            if len(self.known_metrics) >= _CACHED_TABLES_MAX:
                self.known_metrics.clear()
            if len(key) <= _CACHED_TABLE_BYTES_MAX:
                self.known_metrics[key] = found
        return found

    def _build_payload_metrics(self, slots: Ints) -> PayloadMetrics:
        known = [slot for slot in slots.tolist() if slot >= 0]
        return PayloadMetrics(
            slots,
            core.structures["payload_metrics"](
                slots=slots, schemas=self.arrays.native, calendar=self.calendar.native
            ),
            max([self._alerts_each[slot] for slot in known], default=0),
            max([len(self._declared[slot]) for slot in known], default=0),
            len(known) < len(slots),
            bool(self._voids_uids) and not self.voids_slots.isdisjoint(known),
        )

    def record(self, slot: int) -> MetricRecord:
        """Return the current version of a slot's metric, with the zone that its totals use."""
        return self._records[slot]

    def role_of(self, slot: int) -> int:
        """Return whether a metric's events are usage, overage or alerts, as a `ROLE_…` constant."""
        return int(self.arrays.slots[slot, Metric.ROLE])

    def has_billing_month_cells(self, slot: int) -> bool:
        """Return whether a slot has cells for accounts' billing months."""
        return bool(self.arrays.slots[slot, Metric.MONTHS] != MONTHS_IGNORED)

    def parts_for_account(self, slot: int, months: AccountMonths) -> tuple[SlotPart, ...]:
        """Return a metric's parts, each with the time ranges in which it counts for one account."""
        parts, record = self.parts_of(slot), self._records[slot]
        if not months.billings:
            return parts
        open_since = functools.partial(months.open_since, record.schema, record.zone)
        return tuple(SlotPart(own, for_account(part, open_since)) for own, part in parts)

    def parts_of(self, slot: int) -> tuple[SlotPart, ...]:
        """Return a slot's parts that count in any time range and that exist in this partition."""
        found = self._parts.get(slot)
        if found is None:
            parts = [(self.slot_of_uid(part.uid), part) for part in self._records[slot].parts]
            found = self._parts[slot] = tuple(SlotPart(*pair) for pair in parts if pair[0] >= 0)
        return found

    @property
    def voids_slots(self) -> set[int]:
        """The slots of the parts that hold copies of voided events."""
        return {self._slot_of_uid[uid] for uid in self._voids_uids if uid in self._slot_of_uid}

    @property
    def sealed_carrying_slots(self) -> set[int]:
        """The slots of the metrics that have a grace period and whose amounts carry over.

        Parts with voided events are excluded, because those copies keep their original event time.
        """
        return self._sealed_carrying and self._sealed_carrying - self.voids_slots

    def parts_have_same_bounds(self, slot: int) -> bool:
        """Return whether all of a slot's parts have the same cell boundaries as the slot.

        A part that was created after a change of the zone's rules has different boundaries.
        """
        found = self._with_equal_parts.get(slot)
        if found is None:
            parts = [part.slot for part in self.parts_of(slot)]
            calendars = self.arrays.slots[:, Metric.PERIOD_KIND :]
            found = self._with_equal_parts[slot] = bool((calendars[parts] == calendars[slot]).all())
        return found

    def declared(self, slot: int) -> list[dict[str, int]]:
        """Return each dimension's declared values, with the offset from which each value counts.

        A free dimension has an empty dict.
        """
        return self._declared[slot]

    def offsets_of(self, slot: int) -> tuple[int, int]:
        """Return the offsets [first, end) in which the slot's code refers to this slot.

        The range ends where the code is reused for a new metric.
        """
        first = self._first_offsets[slot]
        code = self._records[slot].schema.code
        later = [
            offset
            for offset, record in zip(self._first_offsets, self._records, strict=True)
            if offset > first and record.schema.code == code
        ]
        return first, min(later, default=_END)

    @property
    def calendar(self) -> SchemaArrays:
        """`arrays` with the boundaries under each zone's current rules, which past cells may not match."""
        if not self._calendars:
            return self.arrays
        if self._calendar is None:
            slots = self.arrays.slots.copy()
            for slot, row in self._calendars.items():
                slots[slot, Metric.PERIOD_KIND :] = row
            self._calendar = self.arrays.replace(slots=slots, cache=np.zeros_like(self.arrays.cache))
        return self._calendar

    def with_own_cache(self) -> SchemaArrays:
        """Return `arrays` with a cache of its own, for another thread."""
        return self.arrays.replace(cache=np.zeros_like(self.arrays.cache))

    def billing_period_of(self, slot: int, time_ns: int) -> tuple[int, int]:
        """Return the billing period [start, end) that contains an instant, by the zone's calendar."""
        return period_bounds(self.calendar, slot, time_ns)

    def has_moved(self, slot: int) -> bool:
        """Return whether a metric has past cells whose boundaries differ from its zone's current rules."""
        return slot in self._calendars

    def moved_periods(self, slot: int, starts: Ints, ends: Ints) -> Ints:
        """Return the indexes of the ranges [starts, ends) that are billing periods but match no cell."""
        columns = slice(Metric.PERIOD_KIND, Metric.PERIOD_STEP + 1)
        calendar, cells = self.calendar.slots[slot, columns], self.arrays.slots[slot, columns]
        if np.array_equal(calendar, cells):
            return np.zeros(0, dtype=np.int64)
        is_period, is_cell = (
            _match_adjacent_boundaries(self._boundary_table(one), starts, ends) for one in (calendar, cells)
        )
        return np.flatnonzero(is_period & ~is_cell)

    def period_of(self, slot: int, time_ns: int) -> tuple[int, int]:
        """Return the billing period [start, end) that contains an instant, by the boundaries of cells."""
        return period_bounds(self.arrays, slot, time_ns)

    def day_of(self, slot: int, time_ns: int) -> tuple[int, int]:
        """Return the day [start, end) that contains an instant, by the boundaries of cells."""
        return day_bounds(self.arrays, slot, time_ns)
