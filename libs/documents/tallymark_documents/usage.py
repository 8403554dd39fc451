"""The JSON request and response documents for events, metrics, usage, accounts and alerts.

`tallymark_api.pages.openapi` generates the OpenAPI schemas from these types.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from tallymark_documents.fields.kinds import Interval, MetricCode, Timestamp, Units, read_from
from tallymark_protocol.arithmetic.aggregations import AggregationName
from tallymark_protocol.model import TimeUnit

_NUMBER = {"type": ["number", "string"]}
_UNIT_VALUE = Annotated[Any, Meta(description="A number, or a number as text.", extra_json_schema=_NUMBER)]

Account = Annotated[
    int | str, Meta(description='The account\'s name, such as "acme", or its number (as text beyond 2^53).')
]


class NewEvent(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A usage event to store."""

    account: Account
    metric: str  # The code of a metric.
    value: _UNIT_VALUE | msgspec.UnsetType = msgspec.UNSET
    time: str | msgspec.UnsetType = msgspec.UNSET  # When it happened: RFC 3339. Default: now.
    id: str | msgspec.UnsetType = msgspec.UNSET  # An event with this id is stored once.
    # The event's properties: a string or a number for each key.
    properties: Annotated[
        dict[str, Any],
        Meta(extra_json_schema={"additionalProperties": {"type": ["string", "number", "boolean"]}}),
    ] = {}
    operation: Literal["add", "remove"] = "add"  # For metrics that count distinct values.


class Stored(msgspec.Struct, frozen=True):
    """Every event of the request is in the log."""

    stored: int  # The events that this request has stored.
    duplicates: int  # events that were there already, under the same ids
    note: str | msgspec.UnsetType = msgspec.UNSET  # The message of the first of `warnings`.
    # For how long ids are remembered. Only for a request without events.
    dedup_window_seconds: int | msgspec.UnsetType = msgspec.UNSET
    # The cluster's id, for the header `Tallymark-Cluster`. Only for a request without events.
    cluster: str | msgspec.UnsetType = msgspec.UNSET


class Dimension(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A property to filter and group by. Without `values`, it accepts any value."""

    key: str
    values: list[str] = []


class Threshold(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A total that raises an alert."""

    code: str
    value: _UNIT_VALUE
    recurring: bool = False
    retired: bool | msgspec.UnsetType = msgspec.UNSET  # A retired threshold raises no more alerts.


PeriodName = Literal["30-days", "calendar", "day", "year", "lifetime"]
UniqueName = Literal["uint64", "int64", "string"]


class Source(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """More events that count: CloudEvents or OpenTelemetry points of a `type`, or those of another `metric`.

    `value` and `dimensions` are paths into a CloudEvent's data, such as `$.usage.tokens`.
    """

    type: str = ""
    value: str | None = None
    dimensions: dict[str, str] = {}
    metric: str = ""
    # For OpenTelemetry: the account's attribute, such as `$.customer.id`.
    account: str | msgspec.UnsetType = msgspec.UNSET
    # For OpenTelemetry: the accepted values for each path. Only data points that match count.
    where: dict[str, list[str]] | msgspec.UnsetType = msgspec.UNSET


class Metric(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The definition of what to count."""

    code: str
    name: str | msgspec.UnsetType = msgspec.UNSET  # For display.
    aggregation: AggregationName = "count"
    decimals: int | None = None
    dimensions: Annotated[list[Dimension], read_from("filters")] = []
    thresholds: list[Threshold] = []
    period: PeriodName = "30-days"
    billing_cycle_day: int = 1
    time_zone: str = "UTC"
    unique_type: UniqueName = "uint64"
    grace_seconds: int | None = None  # The grace period: how long after its end a billing period is sealed.
    retain_raw_days: int | None = None
    description: str = ""
    source: Source | None = None
    # For a `time_sum`: with `hour`, gigabytes become gigabyte-hours.
    time_unit: TimeUnit | msgspec.UnsetType = msgspec.UNSET
    # If true, levels end with their billing period.
    ends_with_period: bool | msgspec.UnsetType = msgspec.UNSET


class Metrics(msgspec.Struct, frozen=True):
    """All metrics, by code."""

    metrics: list[Metric]


_AMOUNT = (
    Annotated[
        Units,
        Meta(description="For a metric over time: the level in units at the end of the period, or now."),
    ]
    | msgspec.UnsetType
)
_AVERAGE = (
    Annotated[
        Units, Meta(description="For a metric over time: the average level in units over the elapsed period.")
    ]
    | msgspec.UnsetType
)


class UsageRow(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The usage of an account, of a group of dimension values, or of an hour, a day or a month."""

    total: Units | None  # In units, as text. Null for `max`, `min`, `latest` and `average` without events.
    count: int  # The number of events.
    amount: _AMOUNT = msgspec.UNSET
    average: _AVERAGE = msgspec.UNSET
    account: str | msgspec.UnsetType = msgspec.UNSET
    # The value by dimension; null: the property is missing; {"other": true}: undeclared values.
    group: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET
    period: Interval | msgspec.UnsetType = msgspec.UNSET


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a usage query: one total, or rows."""

    metric: str
    account: str | msgspec.UnsetType = msgspec.UNSET
    period: Interval | msgspec.UnsetType = msgspec.UNSET
    total: Units | msgspec.UnsetType | None = msgspec.UNSET
    # With `whole`: the total's decimal places. With 2, 1400 means 14.00.
    decimals: int | msgspec.UnsetType = msgspec.UNSET
    count: int | msgspec.UnsetType = msgspec.UNSET
    amount: _AMOUNT = msgspec.UNSET
    average: _AVERAGE = msgspec.UNSET
    accounts: int | msgspec.UnsetType = msgspec.UNSET  # How many accounts have usage.
    last_event_at: Timestamp | msgspec.UnsetType | None = msgspec.UNSET
    # Bit i: threshold i was reached in this billing period.
    alert_flags: int | msgspec.UnsetType = msgspec.UNSET
    rows: list[UsageRow] | msgspec.UnsetType = msgspec.UNSET


class NamedAccount(msgspec.Struct, frozen=True):
    """An account with a name."""

    account: str
    account_id: str  # The number under which the account's usage is stored.
    # Present if the request took effect, but the continuous backup didn't get the change in time.
    lacks_backup: bool | msgspec.UnsetType = msgspec.UNSET


class Accounts(msgspec.Struct, frozen=True):
    """A page of accounts, sorted by name. `cursor` fetches the next page, and is null on the last page."""

    accounts: list[NamedAccount]
    cursor: str | None


class EventOut(msgspec.Struct, frozen=True, kw_only=True):
    """An event as it was stored."""

    account: str
    metric: str
    value: Units
    time: Timestamp
    stored_at: Timestamp
    id: str | None
    properties: dict[str, str]
    operation: str
    place: str  # partition and offset, as in 3:17
    load: str | msgspec.UnsetType = msgspec.UNSET  # The load that contains the event.
    voided: bool | msgspec.UnsetType = msgspec.UNSET  # True if the event was removed from all totals.
    correction: str | msgspec.UnsetType = msgspec.UNSET  # The correction that voided the event.
    # The source metric, if the event is a derived metric's copy. Don't send it again.
    copy_of: str | msgspec.UnsetType = msgspec.UNSET


class Events(msgspec.Struct, frozen=True):
    """A page of events, in log order. `cursor` fetches the next page, and is null on the last page."""

    events: list[EventOut]
    cursor: str | None


class AlertOut(msgspec.Struct, frozen=True, kw_only=True):
    """A record that an account crossed a metric's threshold or a feature's alert threshold."""

    id: str
    account: str
    metric: MetricCode
    threshold: Annotated[str, read_from("threshold_code")]
    threshold_value: Units
    # the total after the event that crossed the threshold
    value: Annotated[Units, read_from("value_at_cross")]
    period: Interval
    triggered_at: Timestamp
    # Only in a feature's alert, with `used`, `included` and `left`.
    feature: str | msgspec.UnsetType = msgspec.UNSET
    used: Units | msgspec.UnsetType = msgspec.UNSET
    included: Units | msgspec.UnsetType | None = msgspec.UNSET
    left: Units | msgspec.UnsetType | None = msgspec.UNSET
    cap: str | msgspec.UnsetType = msgspec.UNSET  # Only in a cap's alert, whose amounts are the cap's.
    # The member, or other value, for which that cap counts.
    cap_value: str | msgspec.UnsetType | None = msgspec.UNSET
    # Only with the threshold `pace`: when the grants will be used up, as an estimate.
    runs_out_at: Timestamp | msgspec.UnsetType = msgspec.UNSET


class Alerts(msgspec.Struct, frozen=True):
    """A page of alerts.

    `cursor` fetches the next page, and `more` is true if further alerts already exist.
    """

    alerts: list[AlertOut]
    cursor: str
    more: bool
