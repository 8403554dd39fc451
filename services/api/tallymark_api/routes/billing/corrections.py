"""Routes for corrections of many events, and for the adjustments of closed bill lines."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal

import msgspec

from tallymark import Adjustment, CorrectionEffect, InvalidRequestError, TotalChange, internal
from tallymark.history.named_corrections import terms_of
from tallymark_api import limits
from tallymark_api.requests.periods import billed_period
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Repeats, Routes
from tallymark_api.requests.scopes import account_in_body, account_in_query, metric_in_path
from tallymark_documents import values
from tallymark_documents.adjustments import AdjustmentOut, adjustment_document
from tallymark_documents.corrections import (
    CorrectionOut,
    EffectOut,
    correction_out,
    effect_out,
    selected_range,
)
from tallymark_documents.fields.kinds import Interval
from tallymark_documents.periods import PeriodParams
from tallymark_protocol.errors import ErrorCode, NotFoundError
from tallymark_protocol.messages import CorrectionTerms
from tallymark_protocol.permissions import Right, check_subject

_TIMEOUT: Final = limits.CALL_SECONDS


class EventChoice(PeriodParams, frozen=True, kw_only=True):
    """A selection of events in a time range.

    They are voided, unless `value`, `factor` or `properties` say how to amend them.
    """

    account: str | None  # null: all accounts.
    # For each property, the value or list of values to match.
    where: dict[str, str | list[str]] = msgspec.field(default_factory=dict)
    id_prefix: str = ""
    load: str | None = None  # Only events of this load; "" selects events outside any load.
    repeats: bool = False  # Only events that equal an earlier event in everything but the id.
    value: Any = None
    factor: str | None = None  # Such as "1000" or "1/1000".
    properties: dict[str, str | None] | None = None


class NewCorrection(EventChoice, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A correction."""

    name: str
    reason: str = ""
    author: str = ""
    until: dict[int, int] | None = None  # The `until` of the preview; null: all events stored so far.
    # The `period` of the preview. The request is refused if a relative period such as `last` has changed
    # since the preview.
    previewed: Interval | None = None
    with_load: str = ""  # A staged load that is applied in place of the events.


class CorrectionsOut(msgspec.Struct, frozen=True):
    """Corrections, the oldest first."""

    corrections: list[CorrectionOut]


class AdjustmentsOut(msgspec.Struct, frozen=True):
    """Adjustments, the oldest first."""

    adjustments: list[AdjustmentOut]
    # Present if the request took effect, but the continuous backup didn't get the change in time.
    lacks_backup: bool | msgspec.UnsetType = msgspec.UNSET


class OfAccount(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameter that is required with a key restricted to accounts."""

    account: str | None = None


class AdjustmentParams(OfAccount, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of a list of adjustments."""

    settled: Literal["true", "false"] = "false"  # Include settled adjustments.


class Settling(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The adjustments to settle, and the credit note or invoice that contains them."""

    ids: list[str] | None  # null: all open adjustments.
    account: str | None = None
    credit_note: str | None = None
    invoice: str | None = None


class Reopening(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The unsent adjustments to reopen."""

    ids: list[str] | None  # null: all unsent adjustments.
    account: str | None = None


async def _terms(context: ApiContext, code: str, choice: EventChoice) -> CorrectionTerms:
    if not choice.has_period:
        raise InvalidRequestError("name a period, or from and to")
    schema, account = await context.metrics.lookup(code), values.account_or_all(choice.account)
    if schema is None:
        raise NotFoundError(f"there is no metric {code!r:.80}", code=ErrorCode.UNKNOWN_METRIC)
    period = await billed_period(context.client, choice, code, account)
    chosen = await internal.choose_events(
        context.client.corrections, code, period, account, choice.load, _TIMEOUT
    )
    value = None if choice.value is None else values.number_of(choice.value, schema.places)
    chosen = msgspec.structs.replace(chosen, id_prefix=choice.id_prefix, repeats=choice.repeats)
    return terms_of(code, chosen, choice.where, value, choice.factor, choice.properties)


def _corrected_accounts(call: Call) -> list[int | str] | None:
    """Return the accounts whose totals a new correction changes. A load may have events of any account."""
    return None if call.document.with_load else account_in_body(call)


_BY_DOCUMENT: Final = Permit((Right.MANAGE,), account_in_body, metric_in_path)
_LISTING: Final = Permit((Right.READ, Right.MANAGE), account_in_query, metric_in_path)
_CORRECTIONS: Final = "/v1/metrics/{code}/corrections"
_ADJUSTMENTS: Final = "/v1/metrics/{code}/adjustments"
ROUTES = Routes()


@ROUTES.add(
    "POST",
    f"{_CORRECTIONS}/preview",
    {200: EffectOut},
    _BY_DOCUMENT,
    body=EventChoice,
    repeats=Repeats.HARMLESS,
)
async def preview(context: ApiContext, call: Call) -> Answer:
    """Preview a correction.

    Returns the events that the correction would cover and the totals that would change. Changes nothing.
    """
    terms = await _terms(context, call.path["code"], call.document)
    effect = await internal.preview_correction(context.client.corrections, terms, _TIMEOUT)
    return Answer(200, await _effect(context, call, effect))


@ROUTES.add(
    "POST",
    _CORRECTIONS,
    {200: EffectOut},
    _BY_DOCUMENT._replace(accounts=_corrected_accounts),
    body=NewCorrection,
    finishes=True,
)
async def apply(context: ApiContext, call: Call) -> Answer:
    """Correct many events.

    Voids or amends the selected events. This is an operation: it continues after a timeout, and a retry waits
    for it to finish.
    """
    new: NewCorrection = call.document
    terms, corrections = await _terms(context, call.path["code"], new), context.client.corrections
    if new.previewed not in {None, selected_range(terms)}:
        raise InvalidRequestError(
            "the period has changed since the preview: preview again, or name it by from and to"
        )
    if new.until is not None:
        if not new.until.keys() <= set(await internal.partitions(context.client, None, _TIMEOUT)):
            raise InvalidRequestError("`until` must come from a preview of the same selection")
        terms = msgspec.structs.replace(terms, until=new.until)
    elif not await internal.find_corrections(
        corrections, terms.metric_code, terms.choice.account_id, new.name, _TIMEOUT
    ):
        # A repeat would preview the amended events.
        terms = (await internal.preview_correction(corrections, terms, _TIMEOUT)).terms
    effect = await corrections.apply(
        terms, new.name, reason=new.reason, author=new.author, with_load=new.with_load
    )
    return Answer(200, await _effect(context, call, effect))


@ROUTES.add("GET", _CORRECTIONS, {200: CorrectionsOut}, _LISTING, params=OfAccount)
async def list_corrections(context: ApiContext, call: Call) -> Answer:
    """List corrections."""
    found = await context.client.corrections.list(
        call.path["code"], account=values.account_or_all(call.params.account)
    )
    return Answer(200, CorrectionsOut([*map(correction_out, found)]))


@ROUTES.add(
    "POST",
    f"{_CORRECTIONS}/{{name}}/revert",
    {200: EffectOut},
    _LISTING._replace(rights=(Right.MANAGE,)),
    params=OfAccount,
    finishes=True,
)
async def revert(context: ApiContext, call: Call) -> Answer:
    """Revert a correction.

    The correction's events count again, unless other corrections cover them.
    """
    code, name, account = call.path["code"], call.path["name"], values.account_or_all(call.params.account)
    found = await context.client.corrections.get(code, name, account=account)
    check_subject(call.permissions, code, found.terms.choice.account_id)
    effect = await context.client.corrections.revert(code, name, account=account)
    return Answer(200, await _effect(context, call, effect))


@ROUTES.add("GET", _ADJUSTMENTS, {200: AdjustmentsOut}, _LISTING, params=AdjustmentParams)
async def list_adjustments(context: ApiContext, call: Call) -> Answer:
    """List adjustments.

    Returns the changes to closed lines that aren't on a closed bill, credit note or invoice yet.
    """
    params: AdjustmentParams = call.params
    found = await context.client.adjustments.list(
        call.path["code"], account=values.account_or_all(params.account), settled=params.settled == "true"
    )
    return Answer(200, await _adjustments(context, found))


@ROUTES.add(
    "POST", f"{_ADJUSTMENTS}/settle", {200: AdjustmentsOut}, _BY_DOCUMENT, body=Settling, finishes=True
)
async def settle_adjustments(context: ApiContext, call: Call) -> Answer:
    """Settle adjustments.

    An adjustment is settled only once: settling it with another credit note or invoice is refused.
    """
    wanted: Settling = call.document
    found = await context.client.adjustments.settle(
        call.path["code"],
        wanted.ids,
        credit_note=wanted.credit_note,
        invoice=wanted.invoice,
        account=values.account_or_all(wanted.account),
    )
    document = await _adjustments(context, found)
    return Answer(200, msgspec.structs.replace(document, lacks_backup=found.lacks_backup or msgspec.UNSET))


@ROUTES.add("GET", f"{_ADJUSTMENTS}/unsent", {200: AdjustmentsOut}, _LISTING, params=OfAccount)
async def list_unsent_adjustments(context: ApiContext, call: Call) -> Answer:
    """List unsent adjustments.

    Returns the adjustments that a sender has settled and not reported. They are on no bill.
    """
    account = values.account_or_all(call.params.account)
    found = await context.client.adjustments.unsent(call.path["code"], account=account)
    return Answer(200, await _adjustments(context, found))


@ROUTES.add("POST", f"{_ADJUSTMENTS}/reopen", {200: AdjustmentsOut}, _BY_DOCUMENT, body=Reopening)
async def reopen_adjustments(context: ApiContext, call: Call) -> Answer:
    """Reopen unsent adjustments.

    They go on the next bill, unless you settle them with a credit note or an invoice.
    """
    wanted: Reopening = call.document
    account = values.account_or_all(wanted.account)
    found = await context.client.adjustments.reopen(call.path["code"], wanted.ids, account=account)
    return Answer(200, await _adjustments(context, found))


async def _decimals(context: ApiContext, change: TotalChange) -> int | None:
    schema = await context.metrics.lookup(change.metric_code)
    return None if schema is None else schema.total_decimals


async def _effect(context: ApiContext, call: Call, effect: CorrectionEffect) -> EffectOut:
    code, covered = effect.terms.metric_code, call.permissions.metrics
    schema = await context.metrics.lookup(code)
    decimals = {code: None if schema is None else schema.places}
    changes = [change for change in effect.changes if covered is None or change.metric_code in covered]
    totals = {one.metric_code: await _decimals(context, one) for one in changes}
    count = effect.change_count - len(effect.changes) + len(changes)
    return effect_out(msgspec.structs.replace(effect, changes=changes, change_count=count), decimals, totals)


async def _adjustments(context: ApiContext, found: Sequence[Adjustment]) -> AdjustmentsOut:
    return AdjustmentsOut(
        [adjustment_document(AdjustmentOut, one, await _decimals(context, one.change)) for one in found]
    )
