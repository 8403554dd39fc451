"""The public value types: events, metric schemas, their enums.

The SDK exports these types and messages carry them. They hold data and no rules: `schema` validates a `MetricSchema`,
`chunk` encodes `Event`s, `periods` does the calendar.
"""

from __future__ import annotations

import datetime as dt
import enum
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, get_args

import msgspec

from tallymark_protocol.arithmetic.aggregations import Aggregation, aggregation_of
from tallymark_protocol.arithmetic.aggregations import AggType as AggType  # noqa: PLC0414 - it belongs to the model
from tallymark_protocol.metric_kinds import is_internal

SCALE = 1_000_000  # `scale(1)`: values carry six decimals


class PeriodType(enum.IntEnum):
    """How a metric's time divides into billing periods."""

    FIXED_30_DAYS = 0  # windows of 30 days (of 24 h) from 1970-01-01T00:00Z
    CALENDAR = 1  # months from `billing_cycle_day`, in the metric's time zone
    DAY = 2
    YEAR = 3
    LIFETIME = 4


class UniqueType(enum.IntEnum):
    """What the values of a COUNT_UNIQUE metric are."""

    UINT64 = 0
    INT64 = 1
    STRING = 2  # hashed to 128 bits; the event's `value` is then a string


class OperationType(enum.IntEnum):
    """What an event does to a COUNT_UNIQUE set. NONE means ADD."""

    NONE = 0
    ADD = 1
    REMOVE = 2


class DeliveryMode(enum.IntEnum):
    """When a receipt is sent."""

    SYNC = 0  # once the events are on a majority's disks
    ASYNC = 1  # once the leader has them in its buffer: a crash can lose them


TimeUnit = Literal["second", "minute", "hour", "day", "calendar_day", "calendar_month"]
"""The time in a TIME_SUM's totals. A "day" has 24 hours. Calendar days and months are those of the metric's zone: each counts as 1."""
TIME_UNITS: Final[tuple[TimeUnit, ...]] = get_args(TimeUnit)


class DimensionFilter(msgspec.Struct, frozen=True, kw_only=True):
    """A dimension of a metric: a property key, and the values that totals tell apart.

    `values=[]` means any value. Values outside a declared list are counted in the `other` row.
    """

    key: str
    values: list[str] = []


class AlertThreshold(msgspec.Struct, frozen=True, kw_only=True):
    """A threshold: an alert is raised when the metric's total first reaches `value` in a billing period.

    A `recurring` threshold raises one again at every further multiple of `value`. A `retired` threshold raises none any more, and
    keeps its code and its position for ever.
    """

    code: str
    value: int
    recurring: bool = False
    retired: bool = False


OTLP_PREFIX = "otlp:"  # of the type of a source that counts OpenTelemetry's points


class EventSource(msgspec.Struct, frozen=True, kw_only=True):
    """Events that count for a metric beside its own: CloudEvents or OpenTelemetry's points of a type, or all events of another metric.

    A path is `$` and keys of a CloudEvent's data: `$.usage.tokens`. Events of another metric count as they are.
    """

    type: str = ""  # of the CloudEvents that count
    value: str | None = None  # the path of the value; None: each event counts 1
    dimensions: dict[str, str] = {}  # by property its path
    metric: str = ""  # the code of the metric whose events count, in place of a type
    account: str = (
        ""  # the path of the account, where the type is `otlp:` and the name of OpenTelemetry's points
    )
    # Of OpenTelemetry's points: by path, the values of which a point needs one to count.
    where: dict[str, list[str]] = {}


class MetricSchema(msgspec.Struct, frozen=True, kw_only=True):
    """The definition of a metric. `schema.validate` has its rules."""

    code: str
    agg_type: AggType = AggType.COUNT
    filters: list[DimensionFilter] = []
    thresholds: list[AlertThreshold] = []
    period_type: PeriodType = PeriodType.FIXED_30_DAYS
    billing_cycle_day: int = 1  # 1-28, CALENDAR only
    time_zone: str = "UTC"  # an IANA name
    unique_type: UniqueType = UniqueType.UINT64  # COUNT_UNIQUE only
    grace_seconds: int | None = None  # None: a period is never sealed
    description: str = ""
    # Days for which raw events are kept at least; then they are dropped, but totals never are. None: for ever.
    retain_raw_days: int | None = None
    # What one of the stored values means: with 6, the value 45_500_000 is 45.5 units. None: whole numbers, or decimals that
    # the caller alone scales. 0 to 12, not for COUNT_UNIQUE; it can be set once later.
    decimals: int | None = None
    # The decimals that callers give values by themselves, where `decimals` is None. Totals are shown as stored. 0: values are
    # whole units, as files have brought them. None: nobody has said it.
    scaled: int | None = None
    source: EventSource | None = None  # further events that count; it may change, for events from then on
    time_unit: TimeUnit | None = (
        None  # TIME_SUM only, which needs one: "hour" makes gigabyte-hours of gigabytes
    )
    # TIME_SUM and TIME_AVERAGE only: amounts end with their billing period. False: they go on into the next one.
    ends_with_period: bool = False

    @property
    def aggregation(self) -> Aggregation:
        """What tells the metric's aggregation from the others."""
        return aggregation_of(self.agg_type)

    @property
    def is_internal(self) -> bool:
        """Whether Tallymark keeps the metric for its own records, such as a feature's grants or a sender's reports."""
        return is_internal(self.code)

    @property
    def has_retired_thresholds(self) -> bool:
        """Whether a threshold is retired."""
        return any(threshold.retired for threshold in self.thresholds)

    @property
    def places(self) -> int | None:
        """The decimals with which totals, thresholds and values are written. COUNT counts events, whatever its `decimals`."""
        return self.decimals if self.aggregation.has_values else None

    @property
    def total_decimals(self) -> int:
        """The decimals of a total that is given as a whole number, as in statements and adjustments."""
        aggregation = self.aggregation
        return (self.decimals or 0) + aggregation.more_decimals if aggregation.has_units else 0

    @property
    def carries_over(self) -> bool:
        """Whether events change an amount that goes on from one billing period into the next."""
        return self.aggregation.is_over_time and not self.ends_with_period


Every = Literal["day", "month", "year"]
Limit = Literal["hard", "soft"]
"""What `take` does once nothing is left: a hard limit says no, a soft limit goes on as overage."""


class Draw(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A metric whose events use a feature up: at one rate, or at a rate for each value of a dimension.

    A **rate** is how much one event of a COUNT metric uses, or each 1 of a SUM metric's values.
    """

    metric: str  # a COUNT or a SUM
    # A factory's value is always encoded, as the records of features have it.
    rate: int = msgspec.field(default_factory=lambda: 1)
    by: str | None = None  # the dimension on which the rate depends; None: `rate` holds for all events
    rates: dict[str, int] = {}  # by value of that dimension; 0: free
    otherwise: int | None = None  # the rate of events with another value, or without one

    def rate_of(self, properties: Mapping[str, str]) -> int:
        """Return the rate of an event with these properties."""
        if self.by is None or self.otherwise is None:
            return self.rate
        return (
            self.rates.get(properties[self.by], self.otherwise) if self.by in properties else self.otherwise
        )


class Allowance(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What an account may use while no grant is in force."""

    amount: int | None  # None: as much as it likes
    # Calendar days, months or years; None: once, and never anew. A factory's value is always encoded, as in `Draw`.
    every: Every | None = msgspec.field(default_factory=lambda: "month")
    limit: Limit = "hard"
    max_overage: int | None = None  # of a soft limit, in each window; None: there is no highest overage


class Feature(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What customers may use: a quantity that metrics draw on, or plain access, without any metric."""

    code: str
    draws: list[Draw] = []
    default: Allowance | None = None  # None: nothing without a grant
    time_zone: str = "UTC"  # of the windows of grants
    description: str = ""
    alert_at_percent: list[int] = []  # marks: an account has used so much of its recurring grants
    alert_below: list[int] = []  # marks: an account has less than this left

    @property
    def has_marks(self) -> bool:
        """Whether the feature raises alerts."""
        return bool(self.alert_at_percent or self.alert_below)

    @property
    def needs_books(self) -> bool:
        """Whether the feature has marks or a soft limit, which releases without books don't know."""
        return self.has_marks or (self.default is not None and self.default.limit == "soft")

    @property
    def has_prices(self) -> bool:
        """Whether a rate depends on a dimension."""
        return any(draw.by is not None for draw in self.draws)


EventId = str | bytes | uuid.UUID | int
"""An idempotency key: `1`, `"1"` and `b"1"` are three different ids."""


class PropertySets(NamedTuple):
    """The properties of many events, as columns: few different sets, and for each event the number of its set."""

    numbers: Any  # a numpy array of integers, one for each event: 0 for no properties, k for `sets[k - 1]`
    sets: Sequence[Mapping[str, str]]  # each different from the others, and none empty


# The garbage collector doesn't track events, because it would scan every event of a large list again and again. An
# event is never part of a cycle: it holds strings, numbers and a dictionary of strings.
class Event(msgspec.Struct, frozen=True, gc=False):
    """One usage fact.

    `account_id` is the account's number, 0 to 2^64-1, or its name.
    `value` is a whole number of -2^63..2^63-1 (0..2^64-1 for COUNT_UNIQUE of UINT64; a string for COUNT_UNIQUE
    of STRING); use `scale` for decimals. `timestamp` is an aware datetime or Unix time in whole nanoseconds;
    None means the time at which the leader stores the event. Property keys and values are strings.
    """

    account_id: int | str
    metric_code: str
    value: int | str = 1
    timestamp: dt.datetime | int | None = None
    properties: dict[str, str] = {}
    operation_type: OperationType = OperationType.NONE
    delivery_mode: DeliveryMode | None = None
    id: EventId | None = None
