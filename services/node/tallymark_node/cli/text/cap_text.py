"""Caps as text: the value of `--cap`, and the words in which the command shows a cap."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tallymark_node.cli import parse
from tallymark_node.cli.text.amounts import UNLIMITED, Measure, amount_text, parse_amount
from tallymark_protocol.errors import InvalidRequestError, NotFoundError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from tallymark import Cap

METAVAR: Final = "CODE=AMOUNT/EVERY[,TERM...]"
TERMS: Final = (
    "from-first-use, per=DIMENSION, amounts.VALUE=AMOUNT, where.DIMENSION=VALUE, if-missing=share, "
    "counts=overage, alert=PERCENT% and name=TEXT"
)
_AMOUNTS_SHOWN_MAX: Final = 3  # named values; of more, only their number is shown


def parse_cap(text: str, measure: Measure, names: Mapping[str, str] = {}) -> Cap:
    """Read a cap, such as `daily=50/day` or `member=10/5hours,from-first-use,per=member`.

    `names` are the default names, by code. Raises InvalidRequestError.
    """
    from tallymark import Cap

    first, *rest = (part.strip() for part in text.split(","))
    code, _, size = first.partition("=")
    amount, slash, every = size.partition("/")
    try:
        if not slash:
            raise InvalidRequestError(f"write {METAVAR}, such as daily=50/day")
        terms = {"name": names.get(code, ""), **_terms(rest, measure)}
        return Cap(code, parse_amount(amount, measure), every, **terms)
    except InvalidRequestError as error:
        raise InvalidRequestError(f"{text!s:.100}: {error.message}") from None


def _terms(terms: Sequence[str], measure: Measure) -> dict[str, Any]:

    names = [term.partition("=")[0] for term in terms if not term.startswith("alert=")]
    if len(set(names)) < len(names):
        raise InvalidRequestError("a term is given twice")
    found: dict[str, Any] = {"amounts": {}, "where": {}, "alert_at_percent": []}
    for term in terms:
        match term.split("=", 1):
            case ["from-first-use"]:
                found["from_first_use"] = True
            case ["per" | "if-missing" | "counts" | "name" as name, value]:
                found[name.replace("-", "_")] = value
            case ["alert", percent]:
                found["alert_at_percent"].append(parse.whole(percent.removesuffix("%")))
            case [name, amount] if name.startswith("amounts."):
                found["amounts"][name.removeprefix("amounts.")] = parse_amount(amount, measure)
            case [name, value] if name.startswith("where."):
                found["where"][name.removeprefix("where.")] = value
            case _:
                raise InvalidRequestError(f"{term!r:.40} is not a term: there are {TERMS}")
    return found


def changed_caps(
    old: Sequence[Cap], given: Iterable[str], removed: Sequence[str], measure: Measure
) -> list[Cap]:
    """Return caps after `--cap` and `--remove-cap`. The caps that neither option names stay.

    Raises:
        NotFoundError: no cap has a code that is to be removed.
        InvalidRequestError: a cap is malformed, or a code is named twice.
    """
    found = {cap.code: cap for cap in old}
    new = [parse_cap(text, measure, {cap.code: cap.name for cap in old}) for text in given]
    named = [*removed, *(cap.code for cap in new)]
    for code in named:
        if named.count(code) > 1:
            raise InvalidRequestError(f"the cap {code!r:.80} is given twice")
    for code in removed:
        if found.pop(code, None) is None:
            raise NotFoundError(f"there is no cap {code!r:.80} to remove{parse.closest(code, [*found])}")
    return [*(found | {cap.code: cap for cap in new}).values()]


def cap_text(cap: Cap, measure: Measure) -> str:
    """Return a cap's terms for people, without its code."""
    if cap.amount is None and not cap.amounts:
        return UNLIMITED
    text = amount_text(cap.amount, measure, is_exact=True) + " of overage" * (cap.counts == "overage")
    text += f" per {cap.every}" + " from the first use" * cap.from_first_use
    text += "" if cap.per is None else f" for each {cap.per}"
    text += "".join(f" where {key}={value}" for key, value in cap.where.items())
    notes = [
        f"{value}: {amount_text(amount, measure, is_exact=True)}" for value, amount in cap.amounts.items()
    ]
    if len(notes) > _AMOUNTS_SHOWN_MAX:
        notes = [f"{len(notes):,} values have other amounts"]
    notes += ["also events without the dimension"] * (cap.if_missing == "share")
    notes += [f"alert at {percent}%" for percent in cap.alert_at_percent]
    notes += [f'named "{cap.name}"'] * bool(cap.name)
    return f"{text} ({', '.join(notes)})" if notes else text


def caps_text(caps: Iterable[Cap], measure: Measure) -> str:
    """Return several caps in one line."""
    return ", ".join(f"cap {cap.code}: {cap_text(cap, measure)}" for cap in caps)
