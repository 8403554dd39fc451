"""`/v1/model-calls/quote`: what a call of a language model can cost, which the client then reserves."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import internal
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Repeats, Routes
from tallymark_api.requests.scopes import nothing
from tallymark_documents import values
from tallymark_documents.amounts import UnitName
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.limits import VALUE_MAX
from tallymark_protocol.messages import ModelQuoteGet
from tallymark_protocol.permissions import Right, check_metrics
from tallymark_protocol.rules.model_calls import KINDS


class ModelCall(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A call that is about to be made."""

    feature: str
    model: str
    most: Annotated[
        dict[str, Annotated[int, Meta(ge=0, le=VALUE_MAX)]],
        Meta(
            description=f"The most that the call can use, by kind: {', '.join(KINDS)}. The first is all its "
            "input."
        ),
    ]
    tier: str = ""  # The tier of service, such as `priority`.
    properties: dict[str, str] = {}  # Those of the usage.


class Variant(msgspec.Struct, frozen=True):
    """The calls of a model that have the same rates."""

    name: str  # Their property `priced_as`.
    tier: str
    above: int  # They have more input tokens than this.


class Quote(msgspec.Struct, frozen=True, kw_only=True):
    """What to reserve, and how to settle."""

    amount: str
    unit: UnitName
    metrics: dict[str, str]  # By kind, the metric that counts it.
    variants: list[Variant]  # A call is of the last variant that fits it.


ROUTES = Routes()


@ROUTES.add(
    "POST",
    "/v1/model-calls/quote",
    {200: Quote},
    Permit((Right.INGEST,), nothing, lambda call: [grants_metric(call.document.feature)]),
    body=ModelCall,
    repeats=Repeats.HARMLESS,
)
async def quote(context: ApiContext, call: Call) -> Answer:
    """Ask what a call of a language model can cost.

    Reserve the amount with `/v1/reservations`, call the model, and settle its count.
    """
    asked = ModelQuoteGet(**msgspec.structs.asdict(call.document))
    found = await internal.quote(context.client, asked, limits.CALL_SECONDS)
    check_metrics(call.permissions, found.metrics.values())
    variants = [Variant(one.name, one.tier, one.above) for one in found.variants]
    amount = values.shown(found.amount, found.decimals)
    return Answer(
        200, Quote(amount=amount, unit=found.unit or None, metrics=found.metrics, variants=variants)
    )
