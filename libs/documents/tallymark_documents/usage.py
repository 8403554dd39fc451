"""The documents of requests and answers. `openapi` describes them from these very types."""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias

import msgspec
from msgspec import Meta

from tallymark_protocol.arithmetic.aggregations import AggregationName
from tallymark_protocol.model import TimeUnit

_NUMBER = {"type": ["number", "string"]}
_UNIT_VALUE = Annotated[Any, Meta(description="A number, or a number as text.", extra_json_schema=_NUMBER)]

Account = Annotated[
    int | str, Meta(description='The account\'s name, such as "acme", or its number (as text beyond 2^53).')
]


class NewEvent(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """One usage fact."""

    account: Account
    metric: Annotated[str, Meta(description="The code of a metric.")]
    value: _UNIT_VALUE | msgspec.UnsetType = msgspec.UNSET
    time: (
        Annotated[str, Meta(description="When it happened: RFC 3339. Default: now.")] | msgspec.UnsetType
    ) = msgspec.UNSET
    id: Annotated[str, Meta(description="An event with this id is stored once.")] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    properties: Annotated[
        dict[str, Any],
        Meta(
            description="Text or numbers by key.",
            extra_json_schema={"additionalProperties": {"type": ["string", "number", "boolean"]}},
        ),
    ] = {}
    operation: Annotated[
        Literal["add", "remove"], Meta(description="For metrics that count distinct values.")
    ] = "add"


class Stored(msgspec.Struct, frozen=True):
    """Every event of the request is in the log."""

    stored: int  # by this request
    duplicates: int  # events that were there already, under the same ids
    note: Annotated[str, Meta(description="What may be a mistake all the same.")] | msgspec.UnsetType = (
        msgspec.UNSET
    )


class Dimension(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A property to filter and group by. Without values it takes any."""

    key: str
    values: list[str] = []


class Threshold(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A total that raises an alert."""

    code: str
    value: _UNIT_VALUE
    recurring: bool = False
    retired: Annotated[bool, Meta(description="True: it raises no alert any more.")] | msgspec.UnsetType = (
        msgspec.UNSET
    )


PeriodName = Literal["30-days", "calendar", "day", "year", "lifetime"]
UniqueName = Literal["uint64", "int64", "string"]


class Source(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Further events that count: CloudEvents or OpenTelemetry's points of a `type`, or all events of another `metric`.

    `value` and `dimensions` say where a CloudEvent's data have these: `$.usage.tokens`.
    """

    type: str = ""
    value: str | None = None
    dimensions: dict[str, str] = {}
    metric: str = ""
    account: (
        Annotated[str, Meta(description="Of OpenTelemetry's points: the attribute, as in `$.customer.id`.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    where: (
        Annotated[
            dict[str, list[str]],
            Meta(
                description="Of OpenTelemetry's points: by path, the values of which a point needs one to count."
            ),
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET


class Metric(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The definition of what to count."""

    code: str
    aggregation: AggregationName = "count"
    decimals: int | None = None
    dimensions: list[Dimension] = []
    thresholds: list[Threshold] = []
    period: PeriodName = "30-days"
    billing_cycle_day: int = 1
    time_zone: str = "UTC"
    unique_type: UniqueName = "uint64"
    grace_seconds: int | None = None
    retain_raw_days: int | None = None
    description: str = ""
    source: Source | None = None
    time_unit: (
        Annotated[TimeUnit, Meta(description="Of a `time_sum`: with `hour`, gigabytes make gigabyte-hours.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    ends_with_period: (
        Annotated[bool, Meta(description="True: amounts over time end with their billing period.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET


class Metrics(msgspec.Struct, frozen=True):
    """All metrics, by code."""

    metrics: list[Metric]


class Interval(msgspec.Struct, frozen=True):
    """From `start` to `end`, which is excluded; null: it never ends."""

    start: str
    end: str | None


_AMOUNT: TypeAlias = (
    Annotated[str, Meta(description="Of a metric over time, in units: the amount at the end, or now.")]
    | msgspec.UnsetType
)
_AVERAGE: TypeAlias = (
    Annotated[str, Meta(description="Of a metric over time, in units: the amount's average until then.")]
    | msgspec.UnsetType
)


class UsageRow(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The usage of an account, of a group of dimension values, or of an hour, a day or a month."""

    total: Annotated[
        str | None,
        Meta(description="In units, as text. Null: no event, for `max`, `min`, `latest` and `average`."),
    ]
    count: int  # of events
    amount: _AMOUNT = msgspec.UNSET
    average: _AVERAGE = msgspec.UNSET
    account: str | msgspec.UnsetType = msgspec.UNSET
    group: (
        Annotated[
            dict[str, Any],
            Meta(
                description='The value by dimension; null: the property is missing; {"other": true}: undeclared values.'
            ),
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    period: Interval | msgspec.UnsetType = msgspec.UNSET


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to a question for usage: one total, or rows."""

    metric: str
    account: str | msgspec.UnsetType = msgspec.UNSET
    period: Interval | msgspec.UnsetType = msgspec.UNSET
    total: str | msgspec.UnsetType | None = msgspec.UNSET
    decimals: (
        Annotated[int, Meta(description="With `whole`: of the total, as in 1400 for 14.00.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    count: int | msgspec.UnsetType = msgspec.UNSET
    amount: _AMOUNT = msgspec.UNSET
    average: _AVERAGE = msgspec.UNSET
    accounts: Annotated[int, Meta(description="How many accounts have usage.")] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    last_event_at: str | msgspec.UnsetType | None = msgspec.UNSET
    alert_flags: (
        Annotated[int, Meta(description="Bit i: threshold i was reached in this billing period.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    rows: list[UsageRow] | msgspec.UnsetType = msgspec.UNSET


class NamedAccount(msgspec.Struct, frozen=True):
    """An account with a name."""

    account: str
    account_id: str  # the number under which its usage lies


class Accounts(msgspec.Struct, frozen=True):
    """A page of accounts, by name; `cursor` goes on behind it, null: there are no more."""

    accounts: list[NamedAccount]
    cursor: str | None


class EventOut(msgspec.Struct, frozen=True, kw_only=True):
    """An event as it was stored."""

    account: str
    metric: str
    value: str
    time: str
    stored_at: str
    id: str | None
    properties: dict[str, str]
    operation: str
    place: str  # partition and offset, as in 3:17
    load: Annotated[str | msgspec.UnsetType, Meta(description="Of an event that belongs to a load.")] = (
        msgspec.UNSET
    )
    voided: Annotated[bool | msgspec.UnsetType, Meta(description="True: no total has the event.")] = (
        msgspec.UNSET
    )
    correction: Annotated[
        str | msgspec.UnsetType, Meta(description="The correction that has voided the event.")
    ] = msgspec.UNSET
    copy_of: Annotated[
        str | msgspec.UnsetType,
        Meta(description="The event is a copy of one of this metric: don't send it again."),
    ] = msgspec.UNSET


class Events(msgspec.Struct, frozen=True):
    """A page of events, in the order of storing; `cursor` goes on behind it, null: there are no more."""

    events: list[EventOut]
    cursor: str | None


class AlertOut(msgspec.Struct, frozen=True, kw_only=True):
    """A total that has reached a threshold, or an account that has reached a mark of a feature."""

    id: str
    account: str
    metric: str
    threshold: str
    threshold_value: str
    value: str  # the total after the event that crossed the threshold
    period: Interval
    triggered_at: str
    feature: (
        Annotated[str, Meta(description="Of a feature's alert, which has the next fields, too.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    used: str | msgspec.UnsetType = msgspec.UNSET
    included: str | msgspec.UnsetType | None = msgspec.UNSET
    left: str | msgspec.UnsetType | None = msgspec.UNSET


class Alerts(msgspec.Struct, frozen=True):
    """A page of alerts; `cursor` goes on behind it. `more`: there are further alerts already."""

    alerts: list[AlertOut]
    cursor: str
    more: bool
