"""Writes the rates of models into the text of a definitions file, and keeps its other lines. Pure."""

from __future__ import annotations

import datetime as dt
import math
import re
from collections.abc import Sequence
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final

import tomlkit
from genai_prices.data_snapshot import DataSnapshot

from tallymark import InvalidRequestError
from tallymark_documents.features import feature_of, unit_of
from tallymark_ingest.models.price_table import tier_words
from tallymark_node.cli.definitions.file import DefinitionsFile, at
from tallymark_node.cli.definitions.model_prices import ModelRates, rates_of
from tallymark_node.cli.definitions.rate_lines import DrawLines, RateLine
from tallymark_protocol.definitions.features import check_feature
from tallymark_protocol.model import Feature
from tallymark_protocol.rules.model_calls import (
    ALL_KINDS,
    DOLLARS,
    ESTIMATED,
    FEE_KINDS,
    INPUT,
    KINDS,
    MODEL,
    OUTPUT,
    PRICED_AS,
    REPORTED,
    REPORTED_COST,
    draws_by_kind,
    variant_name,
    variant_of,
)

_USUAL_FEATURE: Final = "ai"
# Files of earlier releases have the markup only in the comment of the unit.
_NOTED_MARKUP: Final = re.compile(r"a markup of (-?[0-9]+(?:\.[0-9]+)?)%")


class RatesFile:
    """A feature in a definitions file, during one run of `tallymark rates`.

    Call `change_markup`, `put` for each named model, and then `text`. Each step can raise
    InvalidRequestError: the file is invalid, or would be; or its feature doesn't count dollars.
    """

    def __init__(self, name: str, text: str, code: str, markup: Decimal | None) -> None:
        """Read the feature `code`, which may be new. `markup` is in percent; None keeps the file's."""
        self._name = name
        self._before = before = _feature_in(name, text, code)
        self._document: Any = tomlkit.parse(text)
        self._document.setdefault("metrics", tomlkit.table(is_super_table=True))
        features = self._document.setdefault("features", tomlkit.table(is_super_table=True))
        self._table = features.setdefault(code, tomlkit.table())
        self._others: list[Any] = []  # the entries of the draws that count no model calls
        self._draws: dict[str, DrawLines] = {}  # by kind, which may be one that the user has added
        self._read_draws()
        # After `tallymark init ai`, the draws have no rates yet.
        self._has_rates = any(draw.rates or draw.by != PRICED_AS for draw in before.draws)
        noted = self._take_noted_markup() if self._has_rates else "0"
        self._included = _first_percent(before.markup_in_rates, noted, before.markup)
        if (wanted := _first_percent(markup, before.markup, self._included)) is None:
            raise InvalidRequestError(
                f"{name} doesn't say which markup the rates of {code!r} have: give --markup, which may be 0"
            )
        self.markup = wanted
        # A user who has deleted the line `markup` wants no reported costs.
        self._by_rates_alone = markup is None and before.markup is None and before.markup_in_rates is not None
        self.notes: list[str] = []  # for the user

    def change_markup(self, named: Sequence[ModelRates], prices: DataSnapshot, now: dt.datetime) -> None:
        """Give the file's rates the new markup."""
        included = self.markup if self._included is None else self._included
        models = (
            {key.partition(" ")[0] for key in self._draws[INPUT].rates} if INPUT in self._draws else set()
        )
        others = sorted(models - {REPORTED, *(one.name for one in named)})
        unlike = [model for model in others if not self._restore_exact_rates(model, included, prices, now)]
        if unlike and self._before.markup_in_rates is None:
            self.notes.append(
                f"{', '.join(unlike)}: the price table doesn't confirm that these rates had a markup of "
                f"{included:f}%: name the models to renew their rates"
            )
        if included == self.markup:
            return
        factor = Fraction(100 + self.markup) / Fraction(100 + included)
        for draw in self._draws.values():
            draw.base = draw.base.times(factor)
            draw.rates = {key: line.times(factor) for key, line in draw.rates.items()}
        if self._draws and self._has_rates:
            self.notes.append(f"the markup of all models changes from {included:f}% to {self.markup:f}%")
        if self._others:
            metrics = ", ".join(one["metric"] for one in self._others)
            self.notes.append(f"{metrics}: these metrics count no model calls, so their rates stay")

    def put(self, model: ModelRates, prices: DataSnapshot) -> None:
        """Replace the rates that a model has from the price table, and keep those written by hand."""
        words, kept = tier_words(prices), set[str]()
        for kind in ALL_KINDS:
            new = model.exact.get(kind, {})
            if not new and kind not in self._draws:
                continue
            draw = self._draw(kind)
            if draw.by != PRICED_AS:
                if new:
                    self.notes.append(
                        f"{model.name}: your own draw of {draw.metric} replaces the table's price"
                    )
                continue
            # `pull` writes no comments. The table then decides about the thresholds of the tiers that it has.
            is_pulled = model.name in draw.rates and draw.rates[model.name].comment is not None
            for key, line in list(draw.rates.items()):
                if key in new or (variant := variant_of(key, model.name)) is None:
                    continue
                is_from_table = line.comment is None and words.issuperset(variant.tier.split())
                if is_from_table or (is_pulled and variant_name(model.name, variant.tier) in new):
                    del draw.rates[key]
                else:
                    kept.add(f"{key!r} of {draw.metric}")
            draw.rates |= {key: RateLine(rate, None) for key, rate in new.items()}
        if kept:
            self.notes.append(
                f"{model.name}: these rates aren't in the table, and stay: {', '.join(sorted(kept))}"
            )

    def text(self, *, budget: str | None, dimensions: Sequence[str]) -> str:
        """Return the new file.

        Args:
            budget: the new allowance of accounts without a subscription, in dollars.
            dimensions: of the metrics, besides those that every model call has.
        """
        before, table = self._before, self._table
        if INPUT not in self._draws or not (self._has_rates or self._draws[INPUT].rates):
            raise InvalidRequestError(f"the feature {before.code!r} has no rates yet: name its models")
        self._complete_draws()
        self._add_metrics(dimensions)
        table.setdefault("name", _feature_name(before.code))
        if before.unit is None:
            table["unit"] = tomlkit.value(f'{{ name = "{DOLLARS.name}", decimals = {DOLLARS.decimals} }}')
        if not self._by_rates_alone:
            self._write_markup("markup", "percent; after a change, run `tallymark rates`")
        self._write_markup("markup_in_rates", "what the rates below include; `tallymark rates` sets it")
        if not before.draws:  # an existing feature keeps its meaning, and `apply` warns
            table.setdefault(
                "carry_debt", tomlkit.item(True).comment("the next credits pay for a call's excess")
            )
        if budget is not None:
            self._write_budget(budget)
        listed = tomlkit.aot()
        for other in self._others:
            listed.append(other)
        for kind in dict.fromkeys((*ALL_KINDS, REPORTED_COST, *self._draws)):
            if kind in self._draws:
                listed.append(self._draws[kind].table())
        table["draws"] = listed
        found = tomlkit.dumps(self._document)
        _feature_in(self._name, found, before.code)
        return found

    def _read_draws(self) -> None:
        prefix = f"{self._before.code}_"
        kinds = {draw.metric: kind for kind, draw in draws_by_kind(self._before).items()}
        for entry, draw in zip(self._table.pop("draws", []), self._before.draws, strict=True):
            if draw.metric not in kinds and not draw.metric.startswith(prefix):
                self._others.append({"metric": str(entry)} if isinstance(entry, str) else entry.unwrap())
                continue
            kind = kinds.get(draw.metric, draw.metric.removeprefix(prefix))
            lines = self._draws[kind] = DrawLines.read(draw, entry, is_fee=kind in FEE_KINDS)
            if kind in KINDS and kind in FEE_KINDS and draw.by == MODEL:  # as earlier releases wrote searches
                lines.by = PRICED_AS
            if kind in KINDS and lines.by != PRICED_AS:
                raise InvalidRequestError(
                    f"the rates of {draw.metric!r} don't depend on {PRICED_AS}: name another feature with "
                    "--feature"
                )

    def _take_noted_markup(self) -> str | None:
        trivia = getattr(self._table["unit"], "trivia", None)  # dotted keys have none
        if trivia is None or (noted := _NOTED_MARKUP.search(trivia.comment)) is None:
            return None
        trivia.comment = trivia.comment_ws = ""
        return noted[1]

    def _restore_exact_rates(
        self, model: str, markup: Decimal, prices: DataSnapshot, now: dt.datetime
    ) -> bool:
        """Undo the rounding that no comment notes. Return whether the model's rates are the table's."""
        try:
            listed = rates_of(prices, model, None, markup, now).exact
        except InvalidRequestError:
            return False
        shared = [
            (draw.rates, key, exact)
            for kind, draw in self._draws.items()
            for key, exact in listed.get(kind, {}).items()
            if key in draw.rates
        ]
        if any(rates[key].exact not in {exact, math.ceil(exact)} for rates, key, exact in shared):
            return False
        for rates, key, exact in shared:
            rates[key] = RateLine(exact, rates[key].comment)
        return True

    def _draw(self, kind: str) -> DrawLines:
        new = DrawLines(f"{self._before.code}_{kind}", kind in FEE_KINDS, PRICED_AS)
        return self._draws.setdefault(kind, new)

    def _complete_draws(self) -> None:
        """Add the draws and rates that every feature with a markup has."""
        highest = {kind: _highest_rate(self._draw(kind)) for kind in (*KINDS, *self._draws)}
        for kind, draw in self._draws.items():
            if draw.by != PRICED_AS:
                continue
            draw.rates[REPORTED] = RateLine(Fraction(0), "the call draws the cost that its provider reports")
            if MODEL in self._dimensions(draw.metric, (MODEL,)):
                draw.else_by = draw.else_by or MODEL
            # An event that names no listed model costs the most.
            if kind in ALL_KINDS and (highest[kind] or not draw.base.exact):
                draw.base = RateLine(Fraction(highest[kind] or max(highest[INPUT], highest[OUTPUT], 1)))
        metric = f"{self._before.code}_{REPORTED_COST}"
        # Scripts that edit these features expect a dimension in every draw.
        self._draws[REPORTED_COST] = DrawLines(metric, is_fee=False, by=PRICED_AS, base=RateLine(Fraction(1)))

    def _dimensions(self, metric: str, if_absent: Sequence[str] = ()) -> list[str]:
        found = self._document["metrics"].get(metric, {"dimensions": if_absent})
        return [str(one["key"] if isinstance(one, dict) else one) for one in found.get("dimensions", ())]

    def _add_metrics(self, dimensions: Sequence[str]) -> None:
        metrics, drawing = self._document["metrics"], {draw.metric for draw in self._before.draws}
        of_siblings = self._dimensions(self._draws[INPUT].metric)
        keys = [*dict.fromkeys([MODEL, PRICED_AS, ESTIMATED, *of_siblings, *dimensions])]
        for kind in filter(self._draws.__contains__, (*ALL_KINDS, REPORTED_COST)):
            metric, name = self._draws[kind].metric, _metric_name(self._before.code, kind)
            if metric not in drawing and metric not in metrics:
                metrics[metric] = {
                    "name": name,
                    "aggregation": "sum",
                    "period": "calendar",
                    "dimensions": keys,
                }
            elif kind in KINDS and (
                lacking := [key for key in dimensions if key not in self._dimensions(metric)]
            ):
                raise InvalidRequestError(
                    f"the metric {metric!r} exists without the dimension {lacking[0]!r}, and its dimensions "
                    "can't change once it has events: until then, add the dimension in the file"
                )
            elif metric in metrics:
                metrics[metric].setdefault("name", name)

    def _write_budget(self, dollars: str) -> None:
        code, table, key = self._before.code, self._table, "default"
        for plan in self._document.get("plans", {}).values():
            if plan.get("default") and code in plan.get("features", {}):  # it overrides the feature's default
                table, key = plan["features"], code
        if isinstance(table.get(key), dict):
            table, key = table[key], "amount"
        table[key] = tomlkit.value(f"{Decimal(dollars):f}")

    def _write_markup(self, key: str, comment: str) -> None:
        item = tomlkit.value(f"{self.markup:f}")
        self._table[key] = item if key in self._table else item.comment(comment)


def _feature_name(code: str) -> str:
    return "AI usage" if code == _USUAL_FEATURE else f"AI usage ({code})"


def _metric_name(feature: str, kind: str) -> str:
    """Return a metric's display name, which differs from those of the file's other features."""
    name = kind.replace("_", " ").capitalize()
    return name if feature == _USUAL_FEATURE else f"{name} ({feature})"


def _first_percent(*candidates: Decimal | float | str | None) -> Decimal | None:
    return next((Decimal(str(one)).normalize() for one in candidates if one is not None), None)


def _highest_rate(draw: DrawLines) -> int:
    return max((math.ceil(line.exact) for line in draw.rates.values()), default=0)


def _feature_in(name: str, text: str, code: str) -> Feature:
    file = DefinitionsFile(name, text.encode())
    if (document := file.document.features.get(code)) is None:
        check_feature(Feature(code))
        return Feature(code)
    with file.located(), at("features", code):
        if document.draws and unit_of(document) != DOLLARS:
            raise InvalidRequestError(
                "it doesn't count billionths of a dollar: name another feature with --feature"
            )
        feature = feature_of(document, DOLLARS.decimals)
        if feature.draws:
            check_feature(feature)
    return feature
