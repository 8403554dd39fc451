"""The JSON document for a feature. Its amounts are in units."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import UNSET, UnsetType

from tallymark import Backdating, Draw, Feature, LoweredRate, Unit
from tallymark_documents.amounts import AMOUNT, amount_of
from tallymark_documents.caps import CapDocument, caps_of
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.mirrors import mirrors
from tallymark_documents.plans import AllowanceDocument, allowance_document, allowance_of


class DrawDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A metric that draws on a feature.

    Each event of a COUNT, or each unit of a SUM, uses `rate` of the feature.
    """

    metric: str
    rate: int = 1
    by: str | UnsetType = UNSET  # The dimension on which the rate depends.
    rates: dict[str, int] | UnsetType = UNSET  # The rate for each value of that dimension; 0: free.
    otherwise: int | UnsetType = UNSET  # The rate for events with any other value, or without the dimension.
    # A second dimension, whose value is looked up in `rates` if the value of `by` has no rate.
    else_by: str | UnsetType = UNSET


class UnitDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a feature's amounts are shown in."""

    name: str  # A currency's code, such as USD, or a word, such as credits.
    decimals: int = 0  # Of the rates: with 9, a rate of 2500 is 0.0000025. They can't change.


class FeatureDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A feature: something that accounts may use."""

    code: str
    name: str | UnsetType = UNSET  # For display.
    draws: list[DrawDocument] = []  # The metrics whose events draw on the feature.
    # The allowance of accounts that have the feature neither by a plan nor by a recurring grant.
    default: AllowanceDocument | None = None
    time_zone: str = "UTC"
    description: str = ""
    # Alert thresholds, as percentages of an account's recurring grants.
    alert_at_percent: list[int] | UnsetType = UNSET
    # Alert thresholds, as amounts that an account has left.
    alert_below: list[Annotated[Any, AMOUNT]] | UnsetType = UNSET
    # Raise one alert per window when an account is on course to run out.
    alert_on_pace: bool | UnsetType = UNSET
    caps: list[CapDocument] | UnsetType = UNSET  # Caps for every account.
    unit: UnitDocument | UnsetType = UNSET
    # Whether excess over a hard limit is a debt, which the next one-time grants pay.
    carry_debt: bool | UnsetType = UNSET
    # In percent. A model call whose provider reports its cost draws that cost with this markup.
    markup: float | UnsetType | None = UNSET
    # The markup that the rates include. Another `markup` is refused.
    markup_in_rates: float | UnsetType | None = UNSET


@mirrors(LoweredRate)
class LoweredRateDocument(msgspec.Struct):
    """A rate that is dated back. Rates are whole numbers, as in a draw."""

    former: int  # The highest rate that such events had in that time.
    rate: int


@mirrors(Backdating, without=["decimals"])
class BackdatingDocument(msgspec.Struct):
    """What backdated rates have changed, or would change."""

    lowered: list[LoweredRateDocument]


def backdating_document(found: Backdating) -> BackdatingDocument:
    """Return the result of a backdating for JSON."""
    return convert(BackdatingDocument, found, found.decimals)


def unit_of(document: FeatureDocument) -> Unit | None:
    """Return the unit that a document gives its feature."""
    return Unit(document.unit.name, document.unit.decimals) if document.unit else None


def _as[D: (Draw, DrawDocument)](kind: type[D], draw: Draw | DrawDocument) -> D:
    """Return a draw as the SDK or as a document has it: both leave out the fields that aren't given."""
    return msgspec.convert(msgspec.to_builtins(draw), kind)


def feature_of(document: FeatureDocument, decimals: int | None) -> Feature:
    """Return the feature that a document describes. Raises InvalidRequestError."""
    return Feature(
        code=document.code,
        draws=[_as(Draw, draw) for draw in document.draws],
        default=None if document.default is None else allowance_of(document.default, decimals),
        time_zone=document.time_zone,
        description=document.description,
        alert_at_percent=document.alert_at_percent or [],
        alert_below=[amount_of(amount, decimals) or 0 for amount in document.alert_below or []],
        caps=caps_of(document.caps, decimals),
        unit=unit_of(document),
        name=document.name or "",
        alert_on_pace=document.alert_on_pace is True,
        carry_debt=None if document.carry_debt is UNSET else document.carry_debt,
        markup=None if document.markup is UNSET else document.markup,
        markup_in_rates=None if document.markup_in_rates is UNSET else document.markup_in_rates,
    )


def feature_document(feature: Feature, decimals: int | None) -> FeatureDocument:
    """Return a feature for JSON."""
    return convert(
        FeatureDocument,
        feature,
        decimals,
        draws=[_as(DrawDocument, draw) for draw in feature.draws],
        default=None if feature.default is None else allowance_document(feature.default, decimals),
        carry_debt=UNSET if feature.carry_debt is None else feature.carry_debt,
        markup=UNSET if feature.markup is None else feature.markup,
        markup_in_rates=UNSET if feature.markup_in_rates is None else feature.markup_in_rates,
    )
