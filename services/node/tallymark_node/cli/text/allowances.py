"""Allowances as text: the values of `--feature` and `--override`, and how the command shows allowances."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tallymark_node.cli import parse
from tallymark_node.cli.text.amounts import (
    UNLIMITED,
    Measure,
    Measures,
    amount_text,
    measure_of,
    parse_amount,
    unit_names,
)
from tallymark_node.cli.text.cap_text import caps_text
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.metric_kinds import MetricKind, kind_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from tallymark import Allowance, AsyncClient

EVERY: Final = ("day", "month", "year")
METAVAR: Final = "FEATURE[=AMOUNT[/EVERY][,TERM...]]"
_TERMS: Final = (
    "soft, overage=AMOUNT, trial-overage=AMOUNT, per-seat, rollover, rollover=MAX and rollover-months=N"
)


async def feature_decimals(client: AsyncClient) -> dict[str, int | None]:
    """Return by feature the decimals of its amounts."""
    return {
        MetricKind.GRANTS.name_in(schema.code): schema.decimals
        for schema in await client.metrics.list()
        if kind_of(schema.code) is MetricKind.GRANTS
    }


async def feature_measures(client: AsyncClient) -> Measures:
    """Return by feature how its amounts are read and shown."""
    found = await feature_decimals(client)
    names = await unit_names(client) if found else {}
    return {code: measure_of(found[code], names.get(code)) for code in found}


def measure_in(feature: str, measures: Measures) -> Measure:
    """Return a feature's entry in the result of `feature_measures`. Raises NotFoundError."""
    if feature not in measures:
        raise NotFoundError(f"there is no feature {feature!r:.80}{parse.closest(feature, [*measures])}")
    return measures[feature]


def limit_terms(overage: str | None, measure: Measure) -> dict[str, Any]:
    """Return the terms of an allowance or a grant that --overage means."""
    return {} if overage is None else {"limit": "soft", "max_overage": parse_amount(overage, measure)}


def parse_allowances(items: Iterable[str], measures: Measures) -> dict[str, Allowance]:
    """Read allowances by feature: `sso`, `credits=500`, or `api=50000/month,soft,rollover=100000`.

    Raises:
        NotFoundError: `measures` lacks a feature.
        InvalidRequestError: an item isn't of that form, or a feature is given twice.
    """
    from tallymark import Allowance

    found = {}
    for item in items:
        code, equals, text = item.partition("=")
        measure = measure_in(code, measures)
        if code in found:
            raise InvalidRequestError(f"the feature {code!r} is given twice")
        try:
            found[code] = _allowance(text, measure) if equals else Allowance(None)
        except InvalidRequestError as error:
            raise InvalidRequestError(f"{item!s:.100}: {error.message}") from None
    return found


def _allowance(text: str, measure: Measure) -> Allowance:
    from tallymark import Allowance, Rollover

    first, *rest = (part.strip() for part in text.split(","))
    written, slash, every = first.partition("/")
    if slash and every not in EVERY:
        raise InvalidRequestError(f"{every!r:.40} is not one of {', '.join(EVERY)}")
    amount = parse_amount(written, measure)
    terms: dict[str, Any] = {"every": every or ("month" if amount is None else None)}
    rollover: dict[str, Any] = {}
    if len({term.partition("=")[0] for term in rest}) < len(rest):
        raise InvalidRequestError("a term is given twice")
    for term in rest:
        match term.split("=", 1):
            case ["soft"]:
                terms["limit"] = "soft"
            case ["overage", most]:
                terms |= limit_terms(most, measure)
            case ["trial-overage", most]:
                in_trial = parse_amount(most, measure)
                terms["trial_overage"] = "unlimited" if in_trial is None else in_trial
            case ["per-seat"]:
                terms["per_seat"] = True
            case ["rollover"]:
                rollover["max"] = None
            case ["rollover", most]:
                rollover["max"] = parse_amount(most, measure)
            case ["rollover-months", months]:
                rollover["months"] = parse.whole(months)
            case _:
                raise InvalidRequestError(f"{term!r:.40} is not a term: there are {_TERMS}")
    return Allowance(amount, **terms, rollover=Rollover(**rollover) if rollover else None)


def allowance_text(allowance: Allowance | None, measure: Measure) -> str:
    """Return an allowance for people."""
    if allowance is None:
        return "nothing"
    return ", ".join(filter(None, [_included_text(allowance, measure), caps_text(allowance.caps, measure)]))


def _included_text(allowance: Allowance, measure: Measure) -> str:
    if allowance.amount is None:
        return UNLIMITED
    text = amount_text(allowance.amount, measure, is_exact=True) + " per seat" * allowance.per_seat
    text += f" per {allowance.every}" if allowance.every else ""
    if allowance.limit == "soft":
        most = allowance.max_overage
        text += ", and overage" + ("" if most is None else f" of {amount_text(most, measure, is_exact=True)}")
    if (in_trial := allowance.trial_overage) is not None:
        most = in_trial if isinstance(in_trial, int) else None
        text += f" ({amount_text(most, measure, is_exact=True)} in a trial)"
    if (rollover := allowance.rollover) is not None:
        text += ", rolls over"
        text += "" if rollover.max is None else f" up to {amount_text(rollover.max, measure, is_exact=True)}"
        text += (
            "" if rollover.months is None else f" for {rollover.months} month{'s' * (rollover.months > 1)}"
        )
    return text


def allowances_text(allowances: Mapping[str, Allowance], measures: Measures) -> str:
    """Return the allowances of several features in one line."""
    return "; ".join(f"{code}: {allowance_text(one, measures.get(code))}" for code, one in allowances.items())
