"""Routes for corrections of many events, and for the adjustments of closed bill lines."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from tallymark import Adjustment, CorrectionEffect, InvalidRequestError, Period, TotalChange
from tallymark.history.named_corrections import terms_of
from tallymark_api import limits
from tallymark_api.requests.periods import billed_period
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Repeats, Route, metric_in_path
from tallymark_api.routes.metering.event_lists import event_out
from tallymark_documents import values
from tallymark_documents.adjustments import AdjustmentOut, ChangeOut, adjustment_fields, change_fields
from tallymark_documents.periods import PeriodParams, interval
from tallymark_documents.usage import EventOut, Interval
from tallymark_protocol.errors import ErrorCode, NotFoundError
from tallymark_protocol.messages import CorrectionTerms
from tallymark_protocol.rules.access import Right, check_subject

_TIMEOUT: Final = limits.CALL_SECONDS


class EventChoice(PeriodParams, frozen=True, kw_only=True):
    """A selection of events in a time range.

    They are voided, unless `value`, `factor` or `properties` say how to amend them.
    """

    account: Annotated[str | None, Meta(description="null: all accounts.")]
    where: Annotated[
        dict[str, str | list[str]],
        Meta(description="For each property, the value or list of values to match."),
    ] = msgspec.field(default_factory=dict)
    id_prefix: str = ""
    load: Annotated[
        str | None, Meta(description='Only events of this load; "" selects events outside any load.')
    ] = None
    repeats: Annotated[
        bool, Meta(description="Only events that equal an earlier event in everything but the id.")
    ] = False
    value: Any = None
    factor: Annotated[str | None, Meta(description='Such as "1000" or "1/1000".')] = None
    properties: dict[str, str | None] | None = None


class NewCorrection(EventChoice, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A correction."""

    name: str
    reason: str = ""
    author: str = ""
    until: Annotated[
        dict[int, int] | None, Meta(description="The `until` of the preview; null: all events stored so far.")
    ] = None
    previewed: Annotated[
        Interval | None,
        Meta(
            description="The `period` of the preview. The request is refused if a relative period such as `last` has changed since the preview."
        ),
    ] = None
    with_load: Annotated[str, Meta(description="A staged load that is applied in place of the events.")] = ""


class EffectOut(msgspec.Struct, frozen=True, kw_only=True):
    """What a correction would change, or has changed."""

    period: Annotated[Interval, Meta(description="The time range of the selected events.")]
    events: int
    out_already: Annotated[
        int, Meta(description="How many of the selected events another correction already removed.")
    ]
    changes: Annotated[list[ChangeOut], Meta(description="At most 1,000 per partition.")]
    change_count: int
    examples: list[EventOut]
    firsts: Annotated[
        list[EventOut],
        Meta(description="With `repeats`: for each example, the earlier event that it duplicates."),
    ]
    until: Annotated[
        dict[int, int], Meta(description="For each partition, the offset below which events are covered.")
    ]
    is_new: Annotated[bool, Meta(description="False if an earlier request already did all the work.")]
    joined: (
        Annotated[
            list[str],
            Meta(
                description="Accounts that are joined into the selected account. Their events aren't covered."
            ),
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET


class CorrectionOut(msgspec.Struct, frozen=True, kw_only=True):
    """A correction."""

    name: str
    kind: Literal["void", "amend"]
    state: Literal["in_force", "reverted", "incomplete"]
    of_all_accounts: bool
    events: int
    period: Interval
    reason: str
    author: str
    created_at: str | None
    reverted_at: str | None


class CorrectionsOut(msgspec.Struct, frozen=True):
    """Corrections, the oldest first."""

    corrections: list[CorrectionOut]


class AdjustmentsOut(msgspec.Struct, frozen=True):
    """Adjustments, the oldest first."""

    adjustments: list[AdjustmentOut]


class OfAccount(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameter that is required with a key restricted to accounts."""

    account: str | None = None


class AdjustmentParams(OfAccount, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of a list of adjustments."""

    settled: Annotated[Literal["true", "false"], Meta(description="Include settled adjustments.")] = "false"


class Settling(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The adjustments to settle, and the credit note or invoice that contains them."""

    ids: Annotated[list[str] | None, Meta(description="null: all open adjustments.")]
    account: str | None = None
    credit_note: str | None = None
    invoice: str | None = None


def _account(named: EventChoice | OfAccount | Settling) -> int | str | None:
    return None if named.account is None else values.account(named.account)


async def _terms(context: ApiContext, code: str, choice: EventChoice) -> CorrectionTerms:
    if not choice.has_period:
        raise InvalidRequestError("name a period, or from and to")
    schema, account = await context.metrics.lookup(code), _account(choice)
    if schema is None:
        raise NotFoundError(f"there is no metric {code!r:.80}", code=ErrorCode.UNKNOWN_METRIC)
    period = await billed_period(context.client, choice, code, account)
    chosen = await context.client.corrections._choice(code, period, account, choice.load, _TIMEOUT)
    value = None if choice.value is None else values.number_of(choice.value, schema.places)
    chosen = msgspec.structs.replace(chosen, id_prefix=choice.id_prefix, repeats=choice.repeats)
    return terms_of(code, chosen, choice.where, value, choice.factor, choice.properties)


def _period_of(terms: CorrectionTerms) -> Interval:
    return interval(Period(terms.choice.start_ns, terms.choice.end_ns))


async def preview(context: ApiContext, call: Call) -> Answer:
    """Say what a correction would change."""
    terms = await _terms(context, call.path["code"], call.document)
    return Answer(
        200, await _effect(context, call, await context.client.corrections._preview(terms, _TIMEOUT))
    )


async def apply(context: ApiContext, call: Call) -> Answer:
    """Put a correction in force."""
    new: NewCorrection = call.document
    terms, corrections = await _terms(context, call.path["code"], new), context.client.corrections
    if new.previewed not in {None, _period_of(terms)}:
        raise InvalidRequestError(
            "the period has changed since the preview: preview again, or name it by from and to"
        )
    if new.until is not None:
        if not new.until.keys() <= set(await context.client._partitions(None, _TIMEOUT)):
            raise InvalidRequestError("`until` must come from a preview of the same selection")
        terms = msgspec.structs.replace(terms, until=new.until)
    elif not await corrections._find(terms.metric_code, terms.choice.account_id, new.name, _TIMEOUT):
        terms = (
            await corrections._preview(terms, _TIMEOUT)
        ).terms  # a repeat would preview the amended events
    effect = await corrections.apply(
        terms, new.name, reason=new.reason, author=new.author, with_load=new.with_load, timeout=_TIMEOUT
    )
    return Answer(200, await _effect(context, call, effect))


async def revert(context: ApiContext, call: Call) -> Answer:
    """End a correction."""
    code, name, account = call.path["code"], call.path["name"], _account(call.params)
    found = await context.client.corrections.get(code, name, account=account, timeout=_TIMEOUT)
    check_subject(call.permissions, code, found.terms.choice.account_id)
    effect = await context.client.corrections.revert(code, name, account=account, timeout=_TIMEOUT)
    return Answer(200, await _effect(context, call, effect))


async def list_corrections(context: ApiContext, call: Call) -> Answer:
    """List a metric's corrections."""
    found = await context.client.corrections.list(
        call.path["code"], account=_account(call.params), timeout=_TIMEOUT
    )
    shown = [
        CorrectionOut(
            name=one.name,
            kind="void" if one.terms.amendment is None else "amend",
            state=one.state,
            of_all_accounts=one.terms.choice.account_id is None,
            events=one.events,
            period=interval(one.period),
            reason=one.reason,
            author=one.author,
            created_at=values.shown_instant(one.created_at),
            reverted_at=values.shown_instant(one.reverted_at),
        )
        for one in found
    ]
    return Answer(200, CorrectionsOut(shown))


async def list_adjustments(context: ApiContext, call: Call) -> Answer:
    """List a metric's adjustments."""
    params: AdjustmentParams = call.params
    found = await context.client.adjustments.list(
        call.path["code"], account=_account(params), settled=params.settled == "true", timeout=_TIMEOUT
    )
    return Answer(200, await _adjustments(context, found))


async def settle_adjustments(context: ApiContext, call: Call) -> Answer:
    """Settle adjustments."""
    wanted: Settling = call.document
    found = await context.client.adjustments.settle(
        call.path["code"],
        wanted.ids,
        credit_note=wanted.credit_note,
        invoice=wanted.invoice,
        account=_account(wanted),
        timeout=_TIMEOUT,
    )
    return Answer(200, await _adjustments(context, found))


async def _decimals(context: ApiContext, change: TotalChange) -> int | None:
    schema = await context.metrics.lookup(change.metric_code)
    return None if schema is None else schema.total_decimals


async def _effect(context: ApiContext, call: Call, effect: CorrectionEffect) -> EffectOut:
    code, covered = effect.terms.metric_code, call.permissions.metrics
    schema = await context.metrics.lookup(code)
    decimals = {code: None if schema is None else schema.places}
    changes = [change for change in effect.changes if covered is None or change.metric_code in covered]
    return EffectOut(
        period=_period_of(effect.terms),
        events=effect.events,
        out_already=effect.out_already,
        changes=[ChangeOut(**change_fields(one, await _decimals(context, one))) for one in changes],
        change_count=effect.change_count - len(effect.changes) + len(changes),
        examples=[event_out(event, decimals) for event in effect.examples],
        firsts=[event_out(event, decimals) for event in effect.firsts],
        until=effect.terms.until,
        is_new=effect.is_new,
        joined=effect.joined or msgspec.UNSET,
    )


async def _adjustments(context: ApiContext, found: Sequence[Adjustment]) -> AdjustmentsOut:
    return AdjustmentsOut(
        [AdjustmentOut(**adjustment_fields(one, await _decimals(context, one.change))) for one in found]
    )


def _accounts(named: EventChoice | OfAccount | Settling) -> list[int | str] | None:
    account = _account(named)
    return None if account is None else [account]


def _corrected_accounts(call: Call) -> list[int | str] | None:
    """Return the accounts whose totals a new correction changes. A load may have events of any account."""
    return None if call.document.with_load else _accounts(call.document)


_BY_DOCUMENT: Final = Permit((Right.MANAGE,), lambda call: _accounts(call.document), metric_in_path)
_LISTING: Final = Permit((Right.READ, Right.MANAGE), lambda call: _accounts(call.params), metric_in_path)
_CORRECTIONS: Final = "/v1/metrics/{code}/corrections"
_ADJUSTMENTS: Final = "/v1/metrics/{code}/adjustments"
ROUTES = [
    Route(
        "POST",
        f"{_CORRECTIONS}/preview",
        "Preview a correction",
        preview,
        {200: EffectOut},
        _BY_DOCUMENT,
        body=EventChoice,
        repeats=Repeats.HARMLESS,
        description="Returns the events that the correction would cover and the totals that would change. Changes nothing.",
    ),
    Route(
        "POST",
        _CORRECTIONS,
        "Correct many events",
        apply,
        {200: EffectOut},
        _BY_DOCUMENT._replace(accounts=_corrected_accounts),
        body=NewCorrection,
        finishes=True,
        description="Voids or amends the selected events. This is an operation: it continues after a timeout, and a retry waits for "
        "it to finish.",
    ),
    Route(
        "GET",
        _CORRECTIONS,
        "List corrections",
        list_corrections,
        {200: CorrectionsOut},
        _LISTING,
        params=OfAccount,
    ),
    Route(
        "POST",
        f"{_CORRECTIONS}/{{name}}/revert",
        "Revert a correction",
        revert,
        {200: EffectOut},
        _LISTING._replace(rights=(Right.MANAGE,)),
        params=OfAccount,
        finishes=True,
        description="The correction's events count again, unless other corrections cover them.",
    ),
    Route(
        "GET",
        _ADJUSTMENTS,
        "List adjustments",
        list_adjustments,
        {200: AdjustmentsOut},
        _LISTING,
        params=AdjustmentParams,
        description="Returns the changes to closed lines that aren't on a closed bill, credit note or invoice yet.",
    ),
    Route(
        "POST",
        f"{_ADJUSTMENTS}/settle",
        "Settle adjustments",
        settle_adjustments,
        {200: AdjustmentsOut},
        _BY_DOCUMENT,
        body=Settling,
        finishes=True,
        description="An adjustment is settled only once: settling it with another credit note or invoice is refused.",
    ),
]
