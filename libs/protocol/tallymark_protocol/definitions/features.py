"""Validation and encoding of features and grants, which define what accounts may use. Pure.

A **feature** lists the metrics whose events draw on it. A **grant** lets an account use an amount of a
feature, either one time or recurring in each time window. Grants are stored as events of the metric
`MetricKind.GRANTS` + the feature's code: the amount is the value, the grant id is the event id, and the other
terms are properties. The log, the archive and backups therefore treat grants like usage.

A feature with monthly usage and overage tracking has two more metrics, which only
leaders write to: its accounts' overage, and its alerts. For such a feature the ledger also keeps each
account's usage per month. A release that supports this tracking enables it for a feature when the feature is
created or updated.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, cast, get_args

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.caps import check_caps
from tallymark_protocol.definitions.display_names import check_display_name, problem_of
from tallymark_protocol.definitions.payments import Payment, payment_in, properties_of
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, RemoteProtocolError
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_protocol.model import (
    AggType,
    Allowance,
    DeliveryMode,
    Draw,
    Event,
    EventId,
    Every,
    Feature,
    Limit,
    MetricSchema,
    PeriodType,
    Unit,
)
from tallymark_protocol.periods.instants import SECOND_NS, Instant, instant_of_argument, rfc3339, to_ns
from tallymark_protocol.periods.zones import TIME_END_NS, ZoneTable
from tallymark_protocol.values.identifiers import encode_event_id

# the `threshold_code` of an alert about what is left; that of a threshold in percent is such as "80%"
BELOW_CODE: Final = "below"
PACE_CODE: Final = "pace"  # that of an account that is on course to run out
UNCHECKED: Final = "tallymark.unchecked"  # a property of events that `otherwise` has allowed
UNLIMITED: Final = -1  # an amount
# Of grants that expire together, the one with the lowest priority is used first. The numbers are Stripe's.
DEFAULT_PRIORITY: Final = 50
PRIORITY_MAX: Final = 100
DECIMALS_CHANGED: Final = (
    "the decimals of the metrics and the unit differ from those of the existing grants: "
    "create another feature"
)

ONLY_ONE_TIME_GRANTS_ARE_PRICED: Final = (
    "only a one-time grant of a limited amount has a price, paid_at or stripe_id: sell a recurring allowance "
    "as a plan"
)

EVERY: Final = get_args(Every)
EVERY_DEFAULT: Final = 4  # of a default allowance; of a grant the index in EVERY plus one, or 0
# Of a grant that comes once, and adds to the default allowance; any other one takes its place.
EVERY_ADDED: Final = 5
EVERY_PLAN: Final = 8  # added to 0 to 3: the grant follows from a subscription
EVERY_ADD_ON: Final = 16  # added to that: the grant adds to the default allowance

JOIN_PREFIX: Final = "join/"  # of the ids of the events that move credits
# Starts the id of an event that forwards a change of a moved grant to the grant that has received its
# credits.
FORWARD_PREFIX: Final = "forward/"
_MOVE: Final = re.compile(rf"(?:{FORWARD_PREFIX})?{JOIN_PREFIX}\d+/\d+/\d+".encode())
SHARE_PROPERTIES: Final = {"tallymark.share": "true"}  # the properties of a share's reservation
_OF_USAGE: Final = "usage."  # begins the keys of a reservation's properties that are those of its usage
# Ends the property `amount` of an event that has `paid` or `label`. Older releases would silently ignore
# these two properties; the suffix makes them refuse the event instead.
_MARKED: Final = ";marked"
_PRICED: Final = ";priced"  # follows that suffix in an event that has a payment, for the same reason
_DATED: Final = ";dated"  # precedes both in a change whose amount applies from `starts_at`
_RANKED: Final = ";ranked"  # precedes both in a new grant that has a `priority`
_FIRST_DRAWS_MAX: Final = 16  # the limits of release 0.1.0
_FIRST_PRICES_MAX: Final = 1_000
_CODE: Final = re.compile(rf"[a-zA-Z0-9_.:-]{{1,{limits.FEATURE_CODE_BYTES_MAX}}}")


class DefaultPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the default plan includes of a feature."""

    code: str
    version: int
    group: str
    allowance: Allowance


class FeatureRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A version of a feature, as the log and the coordinator have it.

    `uid` is also that of the metric whose events are the feature's grants.
    """

    uid: int
    version: int
    feature: Feature
    metrics: list[int]  # the uids of the metrics that draw on it, in their order
    zone: ZoneTable  # the clock changes that the windows follow
    deleted: bool = False
    # The uids of the metrics of `overage_and_alert_schemas`; None: the feature doesn't track usage.
    tracking_uids: tuple[int, int] | None = msgspec.field(default=None, name="books")
    plan: DefaultPlan | None = None

    @property
    def default(self) -> Allowance | None:
        """The default allowance that holds: the default plan's, or else the feature's own."""
        return self.feature.default if self.plan is None else self.plan.allowance


def replaces_default(every: int) -> bool:
    """Return whether a grant takes the place of the default allowance; `every` is as in the ledger's rows."""
    return every != EVERY_ADDED and not every & EVERY_ADD_ON


class Terms(NamedTuple):
    """The terms of a grant, or of a change to one."""

    amount: int | None  # UNLIMITED: no limit; None, in a change: the amount stays
    every: Every | None
    starts_ns: int | None  # of the grant, or in a change of its new amount; None: with the event
    expires_ns: int | None  # None: never; in a change: the expiry stays
    # The id of the grant that the event changes, in its typed form; empty: the event makes a grant.
    changes: bytes = b""
    overage_max: int | None = None  # as `overage_max_of` returns it; None: the event names no limit
    # In a revision: the difference that is added to an earlier amount of the grant, for the whole time in
    # which that amount applied.
    revised: int = 0
    # The offset of the forwarded change whose amount is revised; -1: the grant's first amount is revised.
    revises: int = -1
    is_paid: bool | None = None  # None: the event doesn't set it
    label: str | None = None  # None: the event doesn't set it
    payment: Payment | None = None  # what the event sets of it
    priority: int = DEFAULT_PRIORITY  # of a new grant; it never changes

    @property
    def is_marked(self) -> bool:
        """Whether the event sets `paid` or a label."""
        return self.is_paid is not None or self.label is not None

    @property
    def changes_credits(self) -> bool:
        """Whether the event gives an existing grant a new amount, expiry or mark."""
        return bool(self.changes) and (
            self.amount is not None or self.expires_ns is not None or self.is_marked
        )


# ---------------------------------------------------------------- features


def grants_metric(feature: str) -> str:
    """Return the code of the metric whose events are a feature's grants."""
    return MetricKind.GRANTS.code(feature)


def grants_schema(feature: Feature, decimals: int | None) -> MetricSchema:
    """Return the metric whose events are a feature's grants."""
    return MetricSchema(
        code=grants_metric(feature.code),
        agg_type=AggType.SUM,
        period_type=PeriodType.LIFETIME,
        description=f"What accounts were granted of {feature.code}",
        decimals=decimals,
    )


def overage_metric(feature: str) -> str:
    """Return the code of the metric that has a feature's overage, dated by the events that caused it."""
    return MetricKind.OVERAGE.code(feature)


def alerts_metric(feature: str) -> str:
    """Return the code of the metric under which a feature's alerts are raised."""
    return MetricKind.ALERTS.code(feature)


def own_metrics(feature: str) -> tuple[str, str, str]:
    """Return the codes of the metrics that come with a feature."""
    return grants_metric(feature), overage_metric(feature), alerts_metric(feature)


def overage_and_alert_schemas(feature: Feature, decimals: int | None) -> tuple[MetricSchema, MetricSchema]:
    """Return the metrics of a feature's overage and of its alerts."""
    overage = MetricSchema(
        code=overage_metric(feature.code),
        agg_type=AggType.SUM,
        period_type=PeriodType.CALENDAR,
        time_zone=feature.time_zone,
        description=f"What accounts have used of {feature.code} beyond their grants",
        decimals=decimals,
    )
    alerts = msgspec.structs.replace(
        overage, code=alerts_metric(feature.code), description=f"The alerts of {feature.code}"
    )
    return overage, alerts


def check_not_overage_or_alerts(code: str, refused: str) -> None:
    """Refuse to treat a feature's overage or alerts metric like any other; `refused` says what can't be done.

    Raises InvalidRequestError.
    """
    if kind_of(code) in {MetricKind.OVERAGE, MetricKind.ALERTS}:
        raise _invalid(f"metrics such as {code!r:.80} hold a feature's overage or alerts, and {refused}")


def overage_max_of(limit: Limit, max_overage: int | None) -> int:
    """Return up to which overage a limit lets events be taken: 0 for a hard one, or UNLIMITED.

    Raises InvalidRequestError.
    """
    if limit not in get_args(Limit):
        raise InvalidRequestError(f"limit must be 'hard' or 'soft', not {limit!r:.40}")
    check_amount(max_overage)
    if limit == "soft":
        return UNLIMITED if max_overage is None else max_overage
    if max_overage is not None:
        raise InvalidRequestError(
            "a hard limit has no overage: give max_overage together with the limit 'soft'"
        )
    return 0


def check_feature(feature: Feature) -> None:
    """Check a feature by itself.

    Raises:
        InvalidRequestError: it breaks a rule; the message names the field.
    """
    if not isinstance(feature, Feature):
        raise _invalid(f"expected a Feature object, not {type(feature).__name__}")
    _check_types_of_rates(feature)
    check_caps(feature.caps)
    try:
        msgspec.convert(msgspec.to_builtins(feature), Feature)
    except (msgspec.ValidationError, TypeError, ValueError, OverflowError) as error:
        raise _invalid(f"the feature has a field of the wrong type: {error!s:.300}") from None
    if not _CODE.fullmatch(feature.code):
        raise _invalid(
            f"code {feature.code!r:.100} must be 1 to {limits.FEATURE_CODE_BYTES_MAX} characters of a-z A-Z "
            "0-9 _ . : -"
        )
    check_display_name(feature.name, f"the feature {feature.code!r}")
    if len(feature.draws) > limits.FEATURE_DRAWS_MAX:
        raise _invalid(f"at most {limits.FEATURE_DRAWS_MAX} metrics draw on a feature")
    metrics = [draw.metric for draw in feature.draws]
    for draw in feature.draws:
        if metrics.count(draw.metric) > 1:
            raise _invalid(f"metric {draw.metric!r:.100} is given twice")
        if kind_of(draw.metric) is MetricKind.GRANTS:
            raise _invalid(f"{draw.metric!r:.100} holds grants, which draw on nothing")
        check_not_overage_or_alerts(draw.metric, "draw on nothing")
        _check_rates(draw)
    if sum(len(draw.rates) for draw in feature.draws) > limits.FEATURE_PRICES_MAX:
        raise _invalid(f"a feature has at most {limits.FEATURE_PRICES_MAX} per-dimension rates")
    if feature.default is not None:
        check_amount(feature.default.amount)
        overage_max_of(feature.default.limit, feature.default.max_overage)
        if feature.default.per_seat or feature.default.rollover is not None:
            raise _invalid("a feature's default allowance has no seats and no rollover: use a plan")
        if feature.default.trial_overage is not None:
            raise _invalid("a default allowance has no trials: give trial_overage to the allowance of a plan")
        if feature.default.caps:
            raise _invalid("a feature's default allowance has no caps: use the feature's caps, or a plan")
    _check_thresholds("alert_at_percent", feature.alert_at_percent, limits.FEATURE_PERCENT_MAX)
    _check_thresholds("alert_below", feature.alert_below, limits.VALUE_MAX)
    _check_markups(feature)
    if feature.needs_books and not feature.draws:
        raise _invalid(
            "no metric draws on the feature, so it has no alerts, no caps, no debt and no soft limit"
        )
    if feature.unit is not None:
        _check_unit(feature.unit, has_draws=bool(feature.draws))
    try:
        size = len(feature.description.encode())
    except UnicodeEncodeError:
        raise _invalid("the description has a lone surrogate, which UTF-8 can't encode") from None
    if size > limits.DESCRIPTION_BYTES_MAX:
        raise _invalid(f"the description has {size} bytes, more than {limits.DESCRIPTION_BYTES_MAX}")


def _check_markups(feature: Feature) -> None:
    for percent in (feature.markup, feature.markup_in_rates):
        if percent is not None and not -100 < percent <= limits.MARKUP_PERCENT_MAX:
            raise _invalid(f"a markup must be above -100 and at most {limits.MARKUP_PERCENT_MAX} percent")


def _check_unit(unit: Unit, *, has_draws: bool) -> None:
    if not has_draws:
        raise _invalid("no metric draws on the feature, so it has no unit")
    if (
        not unit.name.strip()
        or not unit.name.isprintable()
        or len(unit.name) > limits.UNIT_NAME_CHARACTERS_MAX
    ):
        raise _invalid(f"the name of a unit has 1 to {limits.UNIT_NAME_CHARACTERS_MAX} printable characters")
    if not 0 <= unit.decimals <= limits.DECIMALS_MAX:
        raise _invalid(f"the decimals of a unit must be 0 to {limits.DECIMALS_MAX}")


def _check_thresholds(name: str, thresholds: list[int], most: int) -> None:
    if len(thresholds) > limits.FEATURE_THRESHOLDS_MAX or len(set(thresholds)) < len(thresholds):
        raise _invalid(f"{name} has at most {limits.FEATURE_THRESHOLDS_MAX} thresholds, without duplicates")
    if not all(1 <= threshold <= most for threshold in thresholds):
        raise _invalid(f"the thresholds of {name} must be 1 to {most}")


def _check_types_of_rates(feature: Feature) -> None:
    """Check the types in `rates`. Unlike msgspec's errors, these errors name the wrong entry."""
    if not isinstance(feature.draws, list | tuple):
        return
    for draw in feature.draws:
        if not isinstance(draw, Draw) or not isinstance(draw.rates, dict):
            continue
        for value, rate in draw.rates.items():
            if type(value) is not str:
                raise _invalid(
                    f"the keys of rates must be strings, not {value!r:.60}: use `otherwise` for the rate of "
                    "all other values"
                )
            if type(rate) is not int:
                raise _invalid(
                    f"the rate of {value!r:.60} must be a whole number or a Decimal, not {rate!r:.40}"
                )


def _check_rates(draw: Draw) -> None:
    metric, most = f"{draw.metric!r:.100}", limits.FEATURE_RATE_MAX
    if draw.by is None:
        if draw.rates or draw.otherwise is not None or draw.else_by is not None:
            raise _invalid(
                f"the draw of {metric} has else_by, rates or otherwise: name their dimension with by"
            )
        if not 1 <= draw.rate <= most:
            raise _invalid(f"the rate of {metric} must be 1 to {most}")
        return
    if draw.else_by == draw.by:
        raise _invalid(f"the draw of {metric} names one dimension as both by and else_by")
    if draw.otherwise is None or draw.rate != 1:
        raise _invalid(
            f"the draw of {metric} depends on a dimension: set `otherwise` to the rate of all other values, "
            "and omit `rate`"
        )
    if not all(0 <= rate <= most for rate in (draw.otherwise, *draw.rates.values())):
        raise _invalid(f"the rates of {metric} must be 0 to {most}")
    for text in (*draw.dimensions, *draw.rates):
        try:
            size = len(text.encode())
        except UnicodeEncodeError:
            raise _invalid(f"{text!r:.100} has a lone surrogate, which UTF-8 can't encode") from None
        if size > limits.PRICED_VALUE_BYTES_MAX:
            raise _invalid(
                f"{text[:40]!r}… in the rates of {metric} has {size} bytes, more than "
                f"{limits.PRICED_VALUE_BYTES_MAX}"
            )


def has_newer_rates(feature: Feature) -> bool:
    """Return whether release 0.1.0 can't read a feature's markup or rates."""
    return (
        (feature.markup, feature.markup_in_rates) != (None, None)
        or any(draw.else_by is not None for draw in feature.draws)
        or len(feature.draws) > _FIRST_DRAWS_MAX
        or sum(len(draw.rates) for draw in feature.draws) > _FIRST_PRICES_MAX
    )


def with_else_by_of(draws: Iterable[Draw], others: Iterable[Draw]) -> list[Draw]:
    """Return `draws`, each with the `else_by` of the draw in `others` that has the same metric and `by`."""
    else_by = {(draw.metric, draw.by): draw.else_by for draw in others}
    return [msgspec.structs.replace(draw, else_by=else_by.get((draw.metric, draw.by))) for draw in draws]


def without_prices(feature: Feature) -> Feature:
    """Return a feature for a release without rates by dimension: each draw has its rate `otherwise`."""
    draws = [Draw(draw.metric, max(draw.rate_of({}), 1)) for draw in feature.draws]
    return msgspec.structs.replace(feature, draws=draws)


def without_tracking(feature: Feature) -> Feature:
    """Return a feature as a release can read it that knows no usage tracking: no thresholds, a hard limit."""
    default = feature.default and Allowance(feature.default.amount, feature.default.every)
    return msgspec.structs.replace(feature, default=default, alert_at_percent=[], alert_below=[])


def check_draws(feature: Feature, metrics: list[MetricSchema]) -> int | None:
    """Check that the metrics of a feature can draw on it, and return the decimals of its amounts.

    Raises:
        InvalidRequestError: the metrics' values can't be added up, or a metric lacks a dimension that its
            rate depends on.
    """
    for draw, metric in zip(feature.draws, metrics, strict=True):
        for key in draw.dimensions:
            if key not in [dimension.key for dimension in metric.filters]:
                raise _invalid(
                    f"metric {metric.code!r} declares no dimension {key!r:.100}, which its rate depends on"
                )
        if not metric.aggregation.adds_up:
            raise _invalid(
                f"metric {metric.code!r} is a {metric.agg_type.name}: only COUNT and SUM metrics draw on "
                "features"
            )
    decimals = {metric.places for metric in metrics}
    if len(decimals) > 1:
        raise _invalid(
            f"the metrics of {feature.code!r} have different decimals, so their values don't add up"
        )
    found = amount_decimals(metrics, feature.unit)
    if (found or 0) > limits.DECIMALS_MAX:
        raise _invalid(f"the unit and the metrics together have more than {limits.DECIMALS_MAX} decimals")
    return found


def amount_decimals(metrics: Iterable[MetricSchema], unit: Unit | None) -> int | None:
    """Return the decimals of a feature's amounts: those of its metrics, and those of its unit."""
    of_metrics = next((one.places for one in metrics if one.aggregation.has_values), None)
    return (of_metrics or 0) + unit.decimals if unit is not None and unit.decimals else of_metrics


def check_amount(amount: int | None) -> None:
    """Check an amount. Raises InvalidRequestError."""
    if amount is not None and (type(amount) is not int or not 0 <= amount <= limits.VALUE_MAX):
        raise InvalidRequestError(
            f"an amount must be a whole number from 0 to 2^63-1, not {amount!r:.40}: "
            "in Python, it can also be a Decimal in the feature's unit"
        )


def _invalid(message: str) -> InvalidRequestError:
    return InvalidRequestError(message, code=ErrorCode.INVALID_SCHEMA)


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(FeatureRecord).decode


def encode_feature(record: FeatureRecord) -> bytes:
    """Return the bytes of a feature's record."""
    return _encode(record)


def decode_feature(data: bytes) -> FeatureRecord:
    """Return the feature's record that bytes hold.

    Raises:
        RemoteProtocolError: a later release has written them, or they are damaged.
    """
    try:
        record = _decode(data)
        check_feature(record.feature)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"this software can't read a feature's record: {error!s:.200}") from error
    except InvalidRequestError as error:
        raise RemoteProtocolError(f"not a valid feature: {error.message}") from error
    problem = record.zone.problem()
    if problem or len(record.metrics) != len(record.feature.draws):
        raise RemoteProtocolError(
            f"not a feature's record: {problem or 'its metrics are not those that draw on it'}"
        )
    return record


# ---------------------------------------------------------------- grants


def grant_event(
    account: int | str,
    feature: str,
    amount: int | None,
    *,
    every: Every | None = None,
    starts_at: Instant | None = None,
    expires_at: Instant | None = None,
    limit: Limit = "hard",
    max_overage: int | None = None,
    paid: bool | None = None,
    label: str = "",
    payment: Payment | None = None,
    priority: int = DEFAULT_PRIORITY,
    id: EventId,  # noqa: A002 - as in `Event`
) -> Event:
    """Return the event that makes a grant. With a payment, the grant is paid.

    Raises:
        InvalidRequestError: the terms make no sense.
    """
    check_amount(amount)
    if every not in {None, *EVERY}:
        raise InvalidRequestError(f"every must be one of {', '.join(map(repr, EVERY))}, not {every!r:.40}")
    properties: dict[str, str] = {}
    if amount is None:
        properties["amount"] = "unlimited"
    if overage_max := overage_max_of(limit, max_overage):
        _add_overage(properties, overage_max)
    if every is not None:
        properties["every"] = every
    starts_ns = None if starts_at is None else instant_of_argument(starts_at)
    expires_ns = None if expires_at is None else instant_of_argument(expires_at)
    if starts_ns is not None:
        properties["starts_at"] = rfc3339(starts_ns)
    if expires_ns is not None:
        properties["expires_at"] = rfc3339(expires_ns)
        if expires_ns <= (starts_ns or 0):
            raise InvalidRequestError("a grant must not expire before it starts")
    if payment is not None and (every is not None or amount is None):
        raise InvalidRequestError(ONLY_ONE_TIME_GRANTS_ARE_PRICED)
    if type(priority) is not int or not 0 <= priority <= PRIORITY_MAX:
        raise InvalidRequestError(
            f"priority must be a whole number from 0 to {PRIORITY_MAX}, not {priority!r:.40}"
        )
    if priority != DEFAULT_PRIORITY:
        properties |= {"priority": str(priority), "amount": properties.get("amount", "") + _RANKED}
    paid = None if paid is False and payment is None else paid
    _add_marks(properties, paid, None if label == "" else label, payment)
    return _event(account, feature, amount, properties, id)


def change_event(
    account: int | str,
    feature: str,
    grant: EventId,
    *,
    amount: int | msgspec.UnsetType | None = msgspec.UNSET,
    expires_at: Instant | msgspec.UnsetType | None = msgspec.UNSET,
    limit: Limit | None = None,
    max_overage: int | None = None,
    paid: bool | None = None,
    label: str | None = None,
    payment: Payment | None = None,
    since_ns: int | None = None,
    id: EventId,  # noqa: A002 - as in `Event`
) -> Event:
    """Return the event that changes a grant. Omitted terms stay as they are. Raises as `grant_event`.

    With `since_ns`, the new amount replaces all amounts that the grant has had since that instant.
    """
    properties = {"changes": encode_event_id(grant).hex()}
    if not isinstance(amount, msgspec.UnsetType):
        check_amount(amount)
        properties["amount"] = "unlimited" if amount is None else str(amount)
    if limit is not None or max_overage is not None:
        _add_overage(properties, overage_max_of("soft" if limit is None else limit, max_overage))
    if not isinstance(expires_at, msgspec.UnsetType):
        expires_ns = TIME_END_NS if expires_at is None else instant_of_argument(expires_at)
        properties["expires_at"] = rfc3339(expires_ns)
    if since_ns is not None:
        properties |= {"starts_at": rfc3339(since_ns), "amount": properties.get("amount", "") + _DATED}
    _add_marks(properties, paid, label, payment)
    return _event(account, feature, 0, properties, id)


def revision_event(
    account: int,
    feature: str,
    grant: EventId,
    difference: int,
    *,
    id: EventId,  # noqa: A002
    revises: int = -1,
) -> Event:
    """Return the event that changes a grant's original amount, as if it had always been the new amount.

    With `revises`, the event changes the amount that the forwarded change at that offset has set.
    """
    properties = {
        "changes": encode_event_id(grant).hex(),
        "more" if difference > 0 else "less": str(abs(difference)),
    }
    if revises >= 0:
        properties["revises"] = str(revises)
    return _event(account, feature, 0, properties, id)


def _add_overage(properties: dict[str, str], overage_max: int) -> None:
    """Write the highest overage behind the amount, as in `50000+1000`.

    Older releases refuse that, and would ignore a new property.
    """
    text = "unlimited" if overage_max == UNLIMITED else str(overage_max)
    properties["amount"] = f"{properties.get('amount', '')}+{text}"


def _add_marks(
    properties: dict[str, str], paid: bool | None, label: str | None, payment: Payment | None
) -> None:
    """Add the marks and the payment that aren't None. Raises InvalidRequestError.

    Call it after all other terms are added, because it appends to the property `amount`.
    """
    if payment is not None and payment._replace(returned=None) != Payment():
        if paid is False:
            raise InvalidRequestError("a grant with a price, paid_at or stripe_id is paid: omit `paid`")
        paid = True if paid is None else paid
    if paid is not None:
        if not isinstance(paid, bool):
            raise InvalidRequestError(f"paid must be True or False, not {paid!r:.40}")
        properties["paid"] = "true" if paid else "false"
    if label is not None:
        if problem := problem_of(label) if isinstance(label, str) else "must be a string":
            raise InvalidRequestError(f"the label of a grant {problem}")
        properties["label"] = label
    if (paid, label) != (None, None):
        properties["amount"] = properties.get("amount", "") + _MARKED
    if payment is not None:
        properties |= properties_of(payment) | {"amount": properties.get("amount", "") + _PRICED}


def _marks_of(properties: Mapping[str, str]) -> tuple[bool | None, str | None]:
    """Return an event's `paid` and `label`. Raises ValueError."""
    if not properties.get("amount", "").removesuffix(_PRICED).endswith(_MARKED):
        return None, None
    paid, label = properties.get("paid"), properties.get("label")
    if (paid, label) == (None, None) or paid not in {None, "true", "false"} or problem_of(label or ""):
        raise ValueError("invalid marks")
    return None if paid is None else paid == "true", label


def reserve_event(
    account: int | str,
    feature: str,
    amount: int,
    seconds: float,
    *,
    id: EventId,  # noqa: A002 - as in `Event`
    properties: Mapping[str, str] = {},
    attempt: str | None = None,
) -> Event:
    """Return the event that reserves an amount for some time, for usage with some properties.

    `attempt` is part of the event's content. A retry is therefore a duplicate, and another attempt with the
    same id is a conflict.

    Raises InvalidRequestError.
    """
    check_amount(amount)
    if not 0 < seconds <= limits.RESERVED_SECONDS_MAX:
        raise InvalidRequestError(
            f"seconds must be above 0, and at most {limits.RESERVED_SECONDS_MAX}, not {seconds!r:.40}"
        )
    if not isinstance(properties, Mapping) or not all(isinstance(key, str) and key for key in properties):
        raise InvalidRequestError(f"properties must map keys to short strings, not {properties!r:.80}")
    terms = {"holds": str(amount), "for_ns": str(round(seconds * SECOND_NS))}
    if attempt is not None:
        if not isinstance(attempt, str) or not 0 < len(attempt) <= limits.ATTEMPT_CHARACTERS_MAX:
            raise InvalidRequestError(
                f"attempt is a text of 1 to {limits.ATTEMPT_CHARACTERS_MAX} characters, not {attempt!r:.40}"
            )
        terms["attempt"] = attempt
    of_usage = {_OF_USAGE + key: value for key, value in properties.items()}
    return _event(account, feature, 0, terms | of_usage, id)


def end_event(
    account: int | str,
    feature: str,
    reservation: EventId,
    *,
    id: EventId,  # noqa: A002 - as in `Event`
) -> Event:
    """Return the event that ends a reservation."""
    return _event(account, feature, 0, {"ends": encode_event_id(reservation).hex()}, id)


def settlement_event(
    account: int | str,
    feature: str,
    used: str,
    *,
    id: EventId,  # noqa: A002 - as in `Event`
) -> Event:
    """Return the event that records what was used under a reservation.

    The event changes nothing, but other usage under its id is a conflict.
    """
    return _event(account, feature, 0, {"ends": "", "used": used}, id)


class Hold(NamedTuple):
    """What an event reserves."""

    amount: int
    for_ns: int  # from the event's append time on
    properties: dict[str, str]  # of the usage, by which caps count the amount


def hold_of(properties: Mapping[str, str]) -> Hold | None:
    """Return the reservation that an event of a grants metric makes; None if the event makes none."""
    amount, for_ns = properties.get("holds", ""), properties.get("for_ns", "")
    if not (amount.isascii() and amount.isdecimal() and for_ns.isascii() and for_ns.isdecimal()):
        return None
    of_usage = {
        key[len(_OF_USAGE) :]: value
        for key, value in properties.items()
        if key.startswith(_OF_USAGE) and key != _OF_USAGE
    }
    hold = Hold(int(amount), int(for_ns), of_usage)
    is_right = hold.amount <= limits.VALUE_MAX and hold.for_ns <= limits.RESERVED_SECONDS_MAX * SECOND_NS
    return hold if is_right else None


def is_of_join(event_id: bytes) -> bool:
    """Return whether an event of a grants metric is a step by which a join moves credits.

    Its id is in the typed form.
    """
    return event_id.startswith(encode_event_id(JOIN_PREFIX))


def is_forwarded(event_id: bytes) -> bool:
    """Return whether an event forwards a change of a moved grant to the grant that has its credits.

    `event_id` is in the typed form.
    """
    return event_id.startswith(encode_event_id(FORWARD_PREFIX))


def moves_credits(event_id: bytes, properties: Mapping[str, str]) -> bool:
    """Return whether an event of a grants metric moves credits for a join, or forwards a change to them.

    `event_id` is in the typed form. The prefix of the id isn't enough to tell, because an application's own
    grant may have an id such as `join/bonus`.
    """
    if not is_of_join(event_id) and not is_forwarded(event_id):
        return False
    return "changes" in properties or _MOVE.match(event_id, 1) is not None


def ended_by(properties: Mapping[str, str]) -> bytes:
    """Return the typed id of the reservation that an event of a grants metric ends; empty for none."""
    try:
        return bytes.fromhex(properties.get("ends", ""))
    except ValueError:
        return b""


def _event(
    account: int | str, feature: str, amount: int | None, properties: dict[str, str], event_id: EventId
) -> Event:
    return Event(
        account,
        grants_metric(feature),
        0 if amount is None else amount,
        properties=properties,
        delivery_mode=DeliveryMode.SYNC,
        id=event_id,
    )


def terms_of(value: int, properties: Mapping[str, str]) -> Terms | None:
    """Return the terms in an event of a grants metric; None if it is no valid grant or change of a grant."""
    if "holds" in properties or "ends" in properties:
        return None  # the event makes or ends a reservation, or moves debt
    every = properties.get("every")
    text = properties.get("amount", "")
    unmarked = text.removesuffix(_PRICED).removesuffix(_MARKED)
    amount_text, plus, overage_text = unmarked.removesuffix(_DATED).removesuffix(_RANKED).partition("+")
    if value < 0 or (every is not None and every not in EVERY):
        return None
    try:
        amount = _amount_of(amount_text) if amount_text else None
        overage_max = _amount_of(overage_text) if plus else None
        revised = _amount_of(properties.get("more", "0")) - _amount_of(properties.get("less", "0"))
        revises = _amount_of(properties["revises"]) if "revises" in properties else -1
        is_paid, label = _marks_of(properties)
        priority = _priority_of(properties) if _RANKED in unmarked else DEFAULT_PRIORITY
        payment = payment_in(properties) if text.endswith(_PRICED) else None
        changes = bytes.fromhex(properties.get("changes", ""))
        starts_ns = to_ns(properties["starts_at"]) if "starts_at" in properties else None
        expires_ns = to_ns(properties["expires_at"]) if "expires_at" in properties else None
    except ValueError, InvalidRequestError:
        return None
    is_dated = unmarked.endswith(_DATED)
    if is_dated and (not changes or revised or amount is None or starts_ns is None):
        return None
    if changes:
        terms = Terms(amount, None, starts_ns if is_dated else None, expires_ns, changes, overage_max)
        return terms._replace(revised=revised, revises=revises, is_paid=is_paid, label=label, payment=payment)
    if payment is not None and (every is not None or amount == UNLIMITED):
        return None
    if expires_ns is not None and expires_ns <= (starts_ns or 0):
        return None
    amount = UNLIMITED if amount == UNLIMITED else value
    return Terms(
        amount,
        cast("Every | None", every),
        starts_ns,
        expires_ns,
        overage_max=overage_max,
        is_paid=is_paid,
        label=label,
        payment=payment,
        priority=priority,
    )


def _priority_of(properties: Mapping[str, str]) -> int:
    """Return the priority of a new grant. Raises ValueError, also for a change of a grant."""
    priority = _amount_of(properties.get("priority", ""))
    if not 0 <= priority <= PRIORITY_MAX or "changes" in properties:
        raise ValueError("invalid priority")
    return priority


def _amount_of(text: str) -> int:
    """Return the amount in a property. Raises ValueError."""
    if text == "unlimited":
        return UNLIMITED
    if not text.isascii() or not text.isdecimal() or int(text) > limits.VALUE_MAX:
        raise ValueError(text)
    return int(text)
