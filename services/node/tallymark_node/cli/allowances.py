"""Allowances as text: the value of `--feature` and `--override`, and the words in which the command shows them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tallymark_node.cli import parse
from tallymark_node.cli.amounts import UNLIMITED, parse_amount
from tallymark_node.cli.cap_text import caps_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from tallymark import Allowance, AsyncClient

EVERY: Final = ("day", "month", "year")
METAVAR: Final = "FEATURE[=AMOUNT[/EVERY][,TERM...]]"
_TERMS: Final = "soft, overage=AMOUNT, per-seat, rollover, rollover=MAX and rollover-months=N"


async def feature_decimals(client: AsyncClient) -> dict[str, int | None]:
    """Return by feature the decimals of its amounts."""
    from tallymark_protocol.metric_kinds import MetricKind, kind_of

    return {
        MetricKind.GRANTS.name_in(schema.code): schema.decimals
        for schema in await client.metrics.list()
        if kind_of(schema.code) is MetricKind.GRANTS
    }


def decimals_of(feature: str, decimals: Mapping[str, int | None]) -> int | None:
    """Return a feature's entry in the result of `feature_decimals`. Raises NotFoundError."""
    from tallymark import NotFoundError

    if feature not in decimals:
        raise NotFoundError(f"there is no feature {feature!r:.80}{parse.closest(feature, [*decimals])}")
    return decimals[feature]


def limit_terms(overage: str | None, decimals: int | None) -> dict[str, Any]:
    """Return the terms of an allowance or a grant that --overage means."""
    return {} if overage is None else {"limit": "soft", "max_overage": parse_amount(overage, decimals)}


def parse_allowances(items: Iterable[str], decimals: Mapping[str, int | None]) -> dict[str, Allowance]:
    """Read allowances by feature: `sso`, `credits=500`, or `api=50000/month,soft,rollover=100000`.

    Raises:
        NotFoundError: `decimals` lacks a feature.
        InvalidRequestError: an item isn't of that form, or a feature is given twice.
    """
    from tallymark import Allowance, InvalidRequestError

    found = {}
    for item in items:
        code, equals, text = item.partition("=")
        places = decimals_of(code, decimals)
        if code in found:
            raise InvalidRequestError(f"the feature {code!r} is given twice")
        try:
            found[code] = _allowance(text, places) if equals else Allowance(None)
        except InvalidRequestError as error:
            raise InvalidRequestError(f"{item!s:.100}: {error.message}") from None
    return found


def _allowance(text: str, decimals: int | None) -> Allowance:
    from tallymark import Allowance, InvalidRequestError, Rollover

    first, *rest = (part.strip() for part in text.split(","))
    written, slash, every = first.partition("/")
    if slash and every not in EVERY:
        raise InvalidRequestError(f"{every!r:.40} is not one of {', '.join(EVERY)}")
    amount = parse_amount(written, decimals)
    terms: dict[str, Any] = {"every": every or ("month" if amount is None else None)}
    rollover: dict[str, Any] = {}
    if len({term.partition("=")[0] for term in rest}) < len(rest):
        raise InvalidRequestError("a term is given twice")
    for term in rest:
        match term.split("=", 1):
            case ["soft"]:
                terms["limit"] = "soft"
            case ["overage", most]:
                terms |= limit_terms(most, decimals)
            case ["per-seat"]:
                terms["per_seat"] = True
            case ["rollover"]:
                rollover["max"] = None
            case ["rollover", most]:
                rollover["max"] = parse_amount(most, decimals)
            case ["rollover-months", months]:
                rollover["months"] = parse.whole(months)
            case _:
                raise InvalidRequestError(f"{term!r:.40} is not a term: there are {_TERMS}")
    return Allowance(amount, **terms, rollover=Rollover(**rollover) if rollover else None)


def allowance_text(allowance: Allowance | None, decimals: int | None) -> str:
    """Return an allowance for people."""
    if allowance is None:
        return "nothing"
    return ", ".join(filter(None, [_included_text(allowance, decimals), caps_text(allowance.caps, decimals)]))


def _included_text(allowance: Allowance, decimals: int | None) -> str:
    from tallymark_node import output

    if allowance.amount is None:
        return UNLIMITED
    text = output.number(allowance.amount, decimals or 0) + " per seat" * allowance.per_seat
    text += f" per {allowance.every}" if allowance.every else ""
    if allowance.limit == "soft":
        most = allowance.max_overage
        text += ", and overage" + ("" if most is None else f" of {output.number(most, decimals or 0)}")
    if (rollover := allowance.rollover) is not None:
        text += ", rolls over"
        text += "" if rollover.max is None else f" up to {output.number(rollover.max, decimals or 0)}"
        text += (
            "" if rollover.months is None else f" for {rollover.months} month{'s' * (rollover.months > 1)}"
        )
    return text


def allowances_text(allowances: Mapping[str, Allowance], decimals: Mapping[str, int | None]) -> str:
    """Return the allowances of several features in one line."""
    return "; ".join(f"{code}: {allowance_text(one, decimals.get(code))}" for code, one in allowances.items())
