"""`/v1/model-calls`: reserve what a call of a language model can cost, and settle its response."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark import AsyncClient, LimitReachedError, internal
from tallymark.limits.merged_calls import partition_of_account, reserve_model_calls
from tallymark_api import limits
from tallymark_api.requests.plain import Merger, Plain, PlainRequest, Reader
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Repeats, Routes
from tallymark_api.requests.scopes import account_in_body, nothing
from tallymark_api.routes.allowances.features import decimals_of
from tallymark_api.routes.allowances.takes import refused_reservation
from tallymark_documents import values
from tallymark_documents.amounts import UnitName
from tallymark_documents.entitlements import ReservationAnswer
from tallymark_documents.usage import Account
from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.limits import RESERVED_SECONDS_MAX, VALUE_MAX
from tallymark_protocol.messages import (
    ModelCallReserve,
    ModelCallReserved,
    ModelCallSettle,
    ModelCallSettled,
    ModelQuote,
    ModelQuoteGet,
    Outline,
)
from tallymark_protocol.periods.instants import rfc3339, to_ns
from tallymark_protocol.permissions import Permissions, Right, check_metrics
from tallymark_protocol.rules.model_calls import KINDS

_Tokens = Annotated[int, Meta(gt=0, lt=2**32)]


class NewModelCall(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A request that is about to be sent to a provider."""

    account: Account
    feature: str
    id: str  # Of the reservation: a new text, such as a UUID, for each attempt at a call.
    host: str = ""  # The provider's, such as `api.openai.com`.
    path: str  # The request's, such as `/v1/responses`.
    request: Outline
    properties: dict[str, str] = {}  # Those of the usage.
    unmeasured_tokens: _Tokens = 10_000  # Reserved for each image, file, and tool of the provider.
    output_tokens: _Tokens = 4_096  # Reserved for a request without a maximum of output.
    seconds: Annotated[float, Meta(gt=0, le=RESERVED_SECONDS_MAX)] = 900.0


class ModelCallAnswer(ReservationAnswer, frozen=True, kw_only=True):
    """Whether the request may be sent."""

    terms: str = ""  # Send this with the settlement.
    # The options that make the provider send its count, by the request's field that they are added to.
    additions: dict[str, dict[str, bool]] = msgspec.field(default_factory=dict)
    choices: int = 1  # The number of answers.


class ModelCallEnd(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The part of a response that has come."""

    account: Account
    feature: str
    id: str
    terms: str  # As the reservation has returned them.
    response: Outline
    is_whole: bool  # Whether the response was read to its end.
    properties: dict[str, str] = {}  # Those of the usage.
    # When the call ended: RFC 3339. The usage counts now without it, or if that time is sealed or ahead.
    time: str | None = None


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


_PERMIT = Permit((Right.INGEST,), account_in_body, lambda call: [grants_metric(call.document.feature)])
ROUTES = Routes()


def _reserving_call(wanted: NewModelCall, covered: list[str] | None) -> ModelCallReserve:
    fields = msgspec.structs.asdict(wanted)
    fields["account"] = values.account(wanted.account)
    return ModelCallReserve(**fields, covered=covered)


def _answer(found: ModelCallReserved | LimitReachedError, decimals: int | None) -> ModelCallAnswer:
    if isinstance(found, LimitReachedError):
        return ModelCallAnswer(**msgspec.structs.asdict(refused_reservation(found, decimals)))
    return ModelCallAnswer(
        allowed=True,
        left=values.shown_amount(found.left, decimals),
        expires_at=rfc3339(found.expires_ns),
        terms=found.terms,
        additions=found.additions,
        choices=found.choices,
    )


def _read_plain(context: ApiContext, reader: Reader, request: PlainRequest, _: Permissions) -> Merger | None:
    asked = request.item = _reserving_call(reader.document(request.body, request.head.headers), None)
    schema = context.metrics.known(grants_metric(asked.feature))
    if schema is None or (partition := partition_of_account(context.client, asked.account)) is None:
        return None
    request.state = schema.decimals
    return _reserve_each, context.client, partition


async def _reserve_each(client: AsyncClient, requests: list[PlainRequest]) -> list[object]:
    """Return the requests' documents as their results: a refusal by a limit is no error here."""
    outcomes = await reserve_model_calls(client, [one.item for one in requests])
    return [
        _answer(found, request.state) if isinstance(found, ModelCallReserved | LimitReachedError) else found
        for request, found in zip(requests, outcomes, strict=True)
    ]


@ROUTES.add(
    "POST",
    "/v1/model-calls",
    {200: ModelCallAnswer},
    _PERMIT,
    body=NewModelCall,
    plain=Plain(_read_plain, lambda _context, _request, document: document),
    finishes=True,
    repeats=Repeats.BY_IDS,
)
async def reserve_model_call(context: ApiContext, call: Call) -> Answer:
    """Reserve what a call of a language model can cost.

    If the provider answers with an error status, release the reservation with `/v1/reservations/settle`.
    """
    wanted: NewModelCall = call.document
    asked = _reserving_call(wanted, _covered(call))
    decimals = await decimals_of(context, wanted.feature)
    try:
        found = await internal.call_new(context.client, asked, ModelCallReserved, limits.CALL_SECONDS)
    except LimitReachedError as error:
        return Answer(200, _answer(error, decimals))
    return Answer(200, _answer(found, decimals))


@ROUTES.add(
    "POST",
    "/v1/model-calls/settle",
    {204: None},
    _PERMIT,
    body=ModelCallEnd,
    finishes=True,
    repeats=Repeats.BY_IDS,
)
async def settle_model_call(context: ApiContext, call: Call) -> Answer:
    """Settle a call of a language model.

    Stores the response's usage and ends the reservation. A retry stores nothing more.
    """
    fields = msgspec.structs.asdict(call.document)
    fields["account"] = values.account(call.document.account)
    time = fields.pop("time")
    is_now = time is None or (context.has_test_clock and values.is_own_time(time))
    asked = ModelCallSettle(**fields, ended_ns=None if is_now else to_ns(time), covered=_covered(call))
    await internal.call_new(context.client, asked, ModelCallSettled, limits.CALL_SECONDS)
    return Answer(204)


def _covered(call: Call) -> list[str] | None:
    return None if call.permissions.metrics is None else sorted(call.permissions.metrics)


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
    found = await internal.call_new(context.client, asked, ModelQuote, limits.CALL_SECONDS)
    check_metrics(call.permissions, found.metrics.values())
    variants = [Variant(one.name, one.tier, one.above) for one in found.variants]
    amount = values.shown(found.amount, found.decimals)
    return Answer(
        200, Quote(amount=amount, unit=found.unit or None, metrics=found.metrics, variants=variants)
    )
