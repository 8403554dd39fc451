"""A feature's rates as text: factors, or prices if the feature has a unit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tallymark_node.cli.text.amounts import InUnit, amount_text

if TYPE_CHECKING:
    from tallymark import Draw, Feature, LoweredRate, Unit

_LISTED_MAX: Final = 3  # values with a rate; of more, only the lowest and the highest price are shown


def draws_text(feature: Feature) -> str:
    """Return the metrics that draw on a feature.

    With a unit they lack their rates, for which there is `prices_text`.
    """
    return "; ".join(draw.metric if feature.unit else _factors_text(draw) for draw in feature.draws)


def _factors_text(draw: Draw) -> str:
    if draw.by is None:
        return draw.metric if draw.rate == 1 else f"{draw.metric} x {draw.rate}"
    rates = "".join(f"{value} x {rate}, " for value, rate in draw.rates.items())
    return f"{draw.metric} by {_by(draw)} ({rates}others x {draw.otherwise})"


def prices_text(draw: Draw, unit: Unit) -> str:
    """Return a draw's rates in one line, such as `tokens by model: small $0.15, others $3.00 per million`."""
    rates = _rates(draw)
    count, per = _quantity(max(_extremes(draw)), unit)
    lowest, highest = (_price(rate * count, unit) for rate in _extremes(draw))
    if draw.by is None:
        return f"{draw.metric}: {highest} {per}"
    if len(draw.rates) > _LISTED_MAX:
        span = highest if lowest == highest else f"{lowest} to {highest}"
        return f"{draw.metric} by {_by(draw)}: {span} {per} ({len(rates):,} rates: see --rates)"
    listed = ", ".join(f"{value} {_price(rate * count, unit)}" for value, rate in rates)
    return f"{draw.metric} by {_by(draw)}: {listed} {per}"


def rate_rows(draw: Draw, unit: Unit | None) -> list[tuple[str, str, str]]:
    """Return for each of a draw's rates the events to which it applies, the rate, and its price."""
    count, per = _quantity(max(_extremes(draw)), unit) if unit else (1, "")
    return [
        (
            f"{_by(draw)}: {value}" if draw.by else value,
            str(rate),
            f"{_price(rate * count, unit)} {per}" if unit else "",
        )
        for value, rate in _rates(draw)
    ]


def cut_text(cut: LoweredRate, unit: Unit | None) -> str:
    """Return a lowered rate, such as `tokens:small from $3.00 to $0.15 per million`."""
    name = f"{cut.metric}:{cut.value}"
    if unit is None:
        return f"{name} from {cut.former} to {cut.rate}"
    count, per = _quantity(cut.former, unit)
    return f"{name} from {_price(cut.former * count, unit)} to {_price(cut.rate * count, unit)} {per}"


def _by(draw: Draw) -> str:
    return " or ".join(draw.dimensions)


def _rates(draw: Draw) -> list[tuple[str, int]]:
    return [*draw.rates.items(), ("others" if draw.rates else "all", draw.rate_of({}))]


def _extremes(draw: Draw) -> tuple[int, int]:
    rates = [rate for _, rate in _rates(draw)]
    return min(rates), max(rates)


def _quantity(highest: int, unit: Unit) -> tuple[int, str]:
    """Return for how many of a metric's units rates up to `highest` are shown, and the words for that.

    `screens/allowances/features.js` has the same rule.
    """
    if not highest or highest * 100 >= 10**unit.decimals:
        return 1, "each"
    return (1_000, "per thousand") if highest * 1_000 >= 10**unit.decimals else (1_000_000, "per million")


def _price(rate: int, unit: Unit) -> str:
    return amount_text(rate, InUnit(unit.decimals, unit.name), is_exact=True)
