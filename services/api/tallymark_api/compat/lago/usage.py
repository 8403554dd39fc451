"""Lago-compatible route for a subscription's current usage.

It reports units only: Tallymark has no prices, so all amounts are 0. Each metric has one charge, whose id and
code are the metric's code.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from tallymark import (
    AggType,
    InvalidRequestError,
    MetricSchema,
    NotFoundError,
    Period,
    PeriodType,
    Usage,
    current_billing_period,
)
from tallymark_api.compat.lago.metrics import covered, document_of
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import covered_metrics
from tallymark_documents import values
from tallymark_protocol.arithmetic.quotients import quotient
from tallymark_protocol.periods.boundaries import ALL_TIME, month_of
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.periods.zones import TIME_END_NS, transitions
from tallymark_protocol.permissions import Right
from tallymark_protocol.values.account_names import account_to_read

_ASKED_AT_ONCE: Final = 16
_GROUP: Final = re.compile(r"(?:filter_by_)?group\[(.+)\]")
_CODES: Final = frozenset(
    {"billable_metric_code", "charge_code", "charge_id", "filter_by_charge_code", "filter_by_charge_id"}
)


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """A query of a subscription's usage."""

    subscription: str
    codes: list[str]  # of the only metrics; empty: all
    group: dict[str, list[str]]  # only events with these properties count
    is_full: bool  # whether usage counts since the subscription's start


def question_of(query: Iterable[tuple[str, str]]) -> Question:
    """Return the question that an address's parameters ask.

    Raises:
        InvalidRequestError: a parameter is missing, or can't be answered.
    """
    subscription, codes, group, is_full = "", [], {}, False
    for name, text in query:
        key = _GROUP.fullmatch(name)
        if name == "external_subscription_id" and not subscription:
            subscription = text
        elif name in _CODES:
            codes.append(text)
        elif key is not None:
            group[key[1]] = [text]
        elif name == "filter_by_group":
            group |= _group_in(text)
        elif name == "full_usage" and text in {"true", "false"}:
            is_full = text == "true"
        elif name != "apply_taxes" and (name, text) != ("filter_by_presentation", "[]"):
            raise InvalidRequestError(
                f"the parameter {name!r:.60} can't have the value {text!r:.60} here: leave it out, and "
                "filter by billable_metric_code, charge_code or group[KEY]"
            )
    if not subscription:
        raise InvalidRequestError(
            "external_subscription_id is missing: usage belongs to subscriptions, not to customers"
        )
    return Question(subscription=subscription, codes=codes, group=group, is_full=is_full)


def _group_in(text: str) -> dict[str, list[str]]:
    """Return the group that Lago's Python client sends as JSON."""
    try:
        found = msgspec.json.decode(text, type=dict[str, str])
    except msgspec.DecodeError:
        raise InvalidRequestError(
            f"filter_by_group has {text!r:.60}: write filter_by_group[KEY]=VALUE"
        ) from None
    return {key: [value] for key, value in found.items()}


def _chosen(schemas: list[MetricSchema], asked: Question) -> list[MetricSchema]:
    """Return the metrics that a question is about. Raises NotFoundError if there are none."""
    known = {schema.code for schema in schemas}
    for code in asked.codes:
        if code not in known:
            raise NotFoundError(f"there is no metric or charge {code!r:.80}: a charge has its metric's code")
    chosen = [schema for schema in schemas if all(schema.code == code for code in asked.codes)]
    keys = asked.group.keys()
    if not keys:
        return chosen
    chosen = [schema for schema in chosen if keys <= {item.key for item in schema.filters}]
    if not chosen:
        raise NotFoundError(
            f"no matching metric can filter its usage by {', '.join(keys):.80}: create it with these filters"
        )
    return chosen


ROUTES = Routes()


@ROUTES.add(
    "GET",
    "/api/v1/customers/{customer}/current_usage",
    {200: None},
    Permit(
        (Right.READ,),
        lambda call: [values.account(account_to_read(question_of(call.params).subscription))],
        covered_metrics,
    ),
    takes_query=True,
)
async def current_usage(context: ApiContext, call: Call) -> Answer:
    """Return the units of a subscription's current billing period."""
    asked = question_of(call.params)
    account = values.account(account_to_read(asked.subscription))
    schemas = _chosen(await covered(context, call), asked)
    if asked.is_full and any(schema.agg_type is AggType.TIME_AVERAGE for schema in schemas):
        raise InvalidRequestError(
            "a weighted sum covers a single billing period: leave full_usage out, or name another metric as "
            "billable_metric_code"
        )
    period = ALL_TIME if asked.is_full else current_billing_period()
    slots = asyncio.Semaphore(_ASKED_AT_ONCE)

    async def ask(schema: MetricSchema) -> Usage:
        async with slots:
            return await context.client.query(account, schema.code, period, filters=asked.group or None)

    found = list(zip(schemas, await asyncio.gather(*map(ask, schemas)), strict=True))
    bounds = _bounds(found, context.now_ns())
    usage = {
        "from_datetime": rfc3339(bounds.start_ns),
        "to_datetime": rfc3339(bounds.end_ns - 10**9),
        "issuing_date": rfc3339(bounds.end_ns)[:10],
        "lago_invoice_id": None,
        "currency": "USD",
        "amount_cents": 0,
        "taxes_amount_cents": 0,
        "total_amount_cents": 0,
        "charges_usage": [_charge(schema, usage) for schema, usage in found if usage.value.has_usage],
    }
    return Answer(200, {"customer_usage": usage})


def _bounds(found: Iterable[tuple[MetricSchema, Usage]], now_ns: int) -> Period:
    """Return the billing period that an answer names: the metrics' own, but none without an end."""
    periods = [
        usage.period
        for schema, usage in found
        if schema.period_type is not PeriodType.LIFETIME and usage.period.end_ns < TIME_END_NS
    ] or [month_of(now_ns, transitions("UTC"))]
    return Period(min(one.start_ns for one in periods), max(one.end_ns for one in periods))


def _weighted_sum(schema: MetricSchema, usage: Usage) -> str:
    """Return the average over the whole billing period.

    Lago takes the present amount to hold until the period's end.
    """
    held, length_ns = usage.value.held, usage.period.end_ns - usage.period.start_ns
    assert held is not None, "the metric is one over time"
    amount_ns = held.amount_ns + held.amount * (length_ns - held.length_ns)
    return values.shown(quotient(amount_ns, length_ns), schema.total_decimals)


def _charge(schema: MetricSchema, usage: Usage) -> dict[str, Any]:
    units = aggregated = values.text_of(usage.total) or "0"
    if schema.agg_type is AggType.TIME_AVERAGE:
        units, aggregated = _weighted_sum(schema, usage), values.text_of(usage.amount) or "0"
    document = document_of(schema)
    return {
        "units": units,
        "total_aggregated_units": aggregated,
        "events_count": usage.count,
        "amount_cents": 0,
        "amount_currency": "USD",
        "charge": {"lago_id": schema.code, "charge_model": "standard", "invoice_display_name": None},
        "billable_metric": {key: document[key] for key in ("lago_id", "name", "code", "aggregation_type")},
        "filters": [],
        "grouped_usage": [],
    }
