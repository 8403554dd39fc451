"""`/v1/features`, `/v1/grants` and `/v1/entitlements`: what customers may use, and what is left of it."""

from __future__ import annotations

from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType

from tallymark import (
    Allowance,
    AlreadyExistsError,
    Draw,
    Entitlement,
    Feature,
    GrantState,
    InvalidRequestError,
)
from tallymark_api import limits, values
from tallymark_api.asking import asked_accounts, named_account
from tallymark_api.documents import Account
from tallymark_api.routes import Answer, Call, Permit, Route, Surroundings, always, covered_metrics, nothing
from tallymark_protocol.access import Right, covers_feature
from tallymark_protocol.errors import NotFoundError
from tallymark_protocol.features import grants_metric
from tallymark_protocol.instants import rfc3339, to_ns
from tallymark_protocol.model import Every, Limit

_AMOUNT = Meta(
    description="In units. Null: as much as the account likes.",
    extra_json_schema={"type": ["number", "string", "null"]},
)
_LIMIT = Meta(
    description="Once nothing is left, a hard limit (the default) says no, and a soft one goes on as overage."
)
_MAX_OVERAGE = Meta(
    description="Of a soft limit, in each window, in units. Null: there is none.",
    extra_json_schema=_AMOUNT.extra_json_schema,
)


class DrawDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A metric whose events use a feature up: each event of a COUNT, or each unit of a SUM, as much as `rate` says."""

    metric: str
    rate: int = 1
    by: Annotated[str, Meta(description="The dimension on which the rate depends.")] | UnsetType = UNSET
    rates: Annotated[dict[str, int], Meta(description="By value of that dimension; 0: free.")] | UnsetType = (
        UNSET
    )
    otherwise: (
        Annotated[int, Meta(description="The rate of events with another value, or none.")] | UnsetType
    ) = UNSET


D = TypeVar("D", Draw, DrawDocument)


class AllowanceDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What an account may use while no grant is in force: in each calendar day, month or year, or (null) once."""

    amount: Annotated[Any, _AMOUNT]
    every: Every | None = "month"
    limit: Annotated[Limit, _LIMIT] | UnsetType = UNSET
    max_overage: Annotated[Any, _MAX_OVERAGE] | UnsetType = UNSET


class FeatureDocument(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """What customers may use."""

    code: str
    draws: list[DrawDocument] = []
    default: AllowanceDocument | None = None
    time_zone: str = "UTC"
    description: str = ""
    alert_at_percent: (
        Annotated[list[int], Meta(description="Of an account's recurring grants.")] | UnsetType
    ) = UNSET
    alert_below: (
        Annotated[list[Annotated[Any, _AMOUNT]], Meta(description="Amounts that an account has left.")]
        | UnsetType
    ) = UNSET


class FeatureDocuments(msgspec.Struct, frozen=True):
    """All features, by code."""

    features: list[FeatureDocument]


class NewGrant(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An amount that an account may use: once, or anew in each day, month or year from the start on."""

    account: Account
    feature: str
    amount: Annotated[Any, _AMOUNT]
    id: Annotated[str, Meta(description="A grant with this id is made once, for ever.")]
    every: Every | None = None
    starts_at: Annotated[str, Meta(description="RFC 3339. Default: now.")] | None = None
    expires_at: Annotated[str, Meta(description="RFC 3339. Default: never.")] | None = None
    limit: Annotated[Limit, _LIMIT] = "hard"
    max_overage: Annotated[Any, _MAX_OVERAGE] = None


class ChangedGrant(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A change of a grant. A term that isn't given stays as it is."""

    account: Account
    feature: str
    id: str
    amount: Annotated[Any, _AMOUNT] | UnsetType = UNSET
    expires_at: Annotated[str | None, Meta(description="RFC 3339. Null: never.")] | UnsetType = UNSET
    limit: Annotated[Limit, _LIMIT] | None = None
    max_overage: Annotated[Any, _MAX_OVERAGE] = None


class GrantMade(msgspec.Struct, frozen=True):
    """The grant is in force, or will be."""

    granted: bool  # by this request; false: an earlier one had made this very grant


class GrantDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A grant, and what is left of it in the present window."""

    id: str | None
    amount: str | None
    left: str | None
    used: str
    overage: str
    every: Every | None
    starts_at: str
    expires_at: str | None
    resets_at: str | None
    limit: Limit
    max_overage: str | None


class GrantDocuments(msgspec.Struct, frozen=True):
    """An account's grants of a feature, the oldest first."""

    grants: list[GrantDocument]


class EntitlementDocument(msgspec.Struct, frozen=True, kw_only=True):
    """What an account may use of a feature now. `left` null: as much as it likes."""

    account: str
    feature: str
    allowed: bool
    left: str | None
    used: str
    held: Annotated[str, Meta(description="By reservations; it is not left.")]
    overage: Annotated[str, Meta(description="Usage for which no grant had anything left.")]
    resets_at: Annotated[str | None, Meta(description="When some amount is there anew; null: never.")]
    as_of: str
    limit: Limit
    max_overage: str | None


class OwnEntitlementParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The query parameters of `/v1/entitlements`."""

    account: Annotated[str | None, Meta(description="A customer token needn't name its account.")] = None
    feature: str


class EntitlementParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of `/v1/grants` and `/v1/refusals`."""

    account: str
    feature: str


# ---------------------------------------------------------------- features


async def create_feature(around: Surroundings, call: Call) -> Answer:
    """Create a feature; the same one again is no error."""
    feature = await _feature_of(around, call.document)
    try:
        made = await around.client.features.create(feature, timeout=limits.CALL_SECONDS)
    except AlreadyExistsError as error:
        if not error.identical:
            raise
        return Answer(200, await _document_of(around, feature))
    return Answer(201, await _document_of(around, made))


async def list_features(around: Surroundings, call: Call) -> Answer:
    """Return the features that the caller's key covers."""
    found = await around.client.features.list(timeout=limits.CALL_SECONDS)
    return Answer(
        200,
        FeatureDocuments(
            [
                await _document_of(around, feature)
                for feature in found
                if covers_feature(call.grants, feature.code)
            ]
        ),
    )


async def get_feature(around: Surroundings, call: Call) -> Answer:
    """Return a feature."""
    code = call.path["code"]
    return Answer(
        200,
        await _document_of(around, await around.client.features.get(code, timeout=limits.CALL_SECONDS)),
    )


async def update_feature(around: Surroundings, call: Call) -> Answer:
    """Change a feature."""
    feature = await _feature_of(around, call.document)
    if feature.code != call.path["code"]:
        raise InvalidRequestError("the document's code is another than the path's")
    changed = await around.client.features.update(feature, timeout=limits.CALL_SECONDS)
    return Answer(200, await _document_of(around, changed))


async def delete_feature(around: Surroundings, call: Call) -> Answer:
    """Delete a feature."""
    await around.client.features.delete(call.path["code"], timeout=limits.CALL_SECONDS)
    return Answer(204)


def _as(kind: type[D], draw: Draw | DrawDocument) -> D:
    """Return a draw as the SDK or as a document has it: both leave out the fields that aren't given."""
    return msgspec.convert(msgspec.to_builtins(draw), kind)


async def _feature_of(around: Surroundings, document: FeatureDocument) -> Feature:
    default, allowance = document.default, None
    decimals = await _decimals_of_draws(around, document)
    if default is not None:
        most = None if default.max_overage is UNSET else _amount(default.max_overage, decimals)
        allowance = Allowance(_amount(default.amount, decimals), default.every, default.limit or "hard", most)
    return Feature(
        code=document.code,
        draws=[_as(Draw, draw) for draw in document.draws],
        default=allowance,
        time_zone=document.time_zone,
        description=document.description,
        alert_at_percent=document.alert_at_percent or [],
        alert_below=[_amount(mark, decimals) or 0 for mark in document.alert_below or []],
    )


async def _document_of(around: Surroundings, feature: Feature) -> FeatureDocument:
    default, allowance = feature.default, None
    decimals = await _decimals_of_draws(around, feature)
    if default is not None:
        allowance = AllowanceDocument(values.shown_amount(default.amount, decimals), default.every)
        if default.limit == "soft":
            most = values.shown_amount(default.max_overage, decimals)
            allowance = msgspec.structs.replace(allowance, limit="soft", max_overage=most)
    return FeatureDocument(
        code=feature.code,
        draws=[_as(DrawDocument, draw) for draw in feature.draws],
        default=allowance,
        time_zone=feature.time_zone,
        description=feature.description,
        alert_at_percent=feature.alert_at_percent or UNSET,
        alert_below=[values.shown(mark, decimals) for mark in feature.alert_below] or UNSET,
    )


async def _decimals_of_draws(around: Surroundings, feature: FeatureDocument | Feature) -> int | None:
    """Return the decimals of a feature's amounts, which are those of its SUM metrics."""
    for draw in feature.draws:
        schema = await around.metrics.lookup(draw.metric)
        if schema is not None and schema.aggregation.has_values:
            return schema.places
    return None


# ---------------------------------------------------------------- grants


async def create_grant(around: Surroundings, call: Call) -> Answer:
    """Make a grant; the same one again is no error."""
    wanted: NewGrant = call.document
    account = values.account(wanted.account)
    decimals = await decimals_of(around, wanted.feature)
    is_new = await around.client.grant(
        account,
        wanted.feature,
        _amount(wanted.amount, decimals),
        id=wanted.id,
        every=wanted.every,
        starts_at=wanted.starts_at,
        limit=wanted.limit,
        max_overage=_amount(wanted.max_overage, decimals),
        expires_at=wanted.expires_at,
        timeout=limits.CALL_SECONDS,
    )
    return Answer(201 if is_new else 200, GrantMade(is_new))


async def change_grant(around: Surroundings, call: Call) -> Answer:
    """Change a grant."""
    wanted: ChangedGrant = call.document
    account = values.account(wanted.account)
    decimals = await decimals_of(around, wanted.feature)
    amount = UNSET if isinstance(wanted.amount, UnsetType) else _amount(wanted.amount, decimals)
    await around.client.change_grant(
        account,
        wanted.feature,
        wanted.id,
        amount=amount,
        limit=wanted.limit,
        max_overage=_amount(wanted.max_overage, decimals),
        expires_at=wanted.expires_at,
        timeout=limits.CALL_SECONDS,
    )
    return Answer(204)


async def list_grants(around: Surroundings, call: Call) -> Answer:
    """Return an account's grants of a feature."""
    params: EntitlementParams = call.params
    account = values.account(params.account)
    decimals = await decimals_of(around, params.feature)
    found = await around.client.grants(account, params.feature, timeout=limits.CALL_SECONDS)
    return Answer(200, GrantDocuments([_grant_document(grant, decimals) for grant in found]))


def _grant_document(grant: GrantState, decimals: int | None) -> GrantDocument:
    return GrantDocument(
        id=None if grant.id is None else str(grant.id),
        amount=values.shown_amount(grant.amount, decimals),
        left=values.shown_amount(grant.left, decimals),
        used=values.shown(grant.used, decimals),
        overage=values.shown(grant.overage, decimals),
        every=grant.every,
        starts_at=rfc3339(to_ns(grant.starts_at)),
        expires_at=values.shown_instant(grant.expires_at),
        resets_at=values.shown_instant(grant.resets_at),
        limit=grant.limit,
        max_overage=values.shown_amount(grant.max_overage, decimals),
    )


async def get_entitlement(around: Surroundings, call: Call) -> Answer:
    """Return what an account may use of a feature."""
    params: OwnEntitlementParams = call.params
    account, decimals = named_account(call), await decimals_of(around, params.feature)
    found = await around.client.entitlement(account, params.feature, timeout=limits.CALL_SECONDS)
    return Answer(
        200, entitlement_document(params.account or _own_name(call), params.feature, found, decimals)
    )


def entitlement_document(
    account: str, feature: str, found: Entitlement, decimals: int | None
) -> EntitlementDocument:
    """Return an entitlement as documents have it."""
    return EntitlementDocument(
        account=account,
        feature=feature,
        allowed=found.allowed,
        left=values.shown_amount(found.left, decimals),
        used=values.shown(found.used, decimals),
        held=values.shown(found.held, decimals),
        overage=values.shown(found.overage, decimals),
        resets_at=values.shown_instant(found.resets_at),
        as_of=rfc3339(to_ns(found.as_of)),
        limit=found.limit,
        max_overage=values.shown_amount(found.max_overage, decimals),
    )


async def decimals_of(around: Surroundings, feature: str) -> int | None:
    """Return the decimals of a feature's amounts. Raises NotFoundError."""
    schema = await around.metrics.lookup(grants_metric(feature))
    if schema is None:
        raise NotFoundError(f"there is no feature {feature!r:.80}")
    return schema.decimals


def _amount(given: Any, decimals: int | None) -> int | None:
    if given is None:
        return None
    if isinstance(given, bool) or not isinstance(given, values.NUMBERS):
        raise InvalidRequestError("an amount must be a number, or null")
    return values.number_of(given, decimals)


def _own_name(call: Call) -> str:
    """Return the account of a customer token, as its holder knows it."""
    [(number, name)] = (call.grants.accounts or {}).items()
    return name or str(number)


def _account(call: Call) -> list[int | str]:
    given: EntitlementParams | NewGrant | ChangedGrant = call.document or call.params
    return [values.account(given.account)]


def _grants(call: Call) -> list[str]:
    given: EntitlementParams | NewGrant | ChangedGrant = call.document or call.params
    return [grants_metric(given.feature)]


def _feature(call: Call) -> list[str]:
    """Return the metrics that a feature concerns: those that draw on it, and that of its grants."""
    named: FeatureDocument | None = call.document
    codes = [] if named is None else [grants_metric(named.code), *(draw.metric for draw in named.draws)]
    return [grants_metric(call.path["code"]), *codes] if "code" in call.path else codes


_USERS = (Right.INGEST, Right.READ, Right.MANAGE)
_DEFINING = Permit((Right.MANAGE,), metrics=_feature)
CUSTOMERS_READING = Permit((Right.READ,), asked_accounts, _grants, for_customers=True)
READING = Permit((Right.READ,), _account, _grants)
_CREDITING = Permit((Right.CREDIT,), _account, _grants)
ROUTES = [
    Route(
        "GET",
        "/v1/features",
        "List features",
        list_features,
        {200: FeatureDocuments},
        Permit(_USERS, nothing, covered_metrics),
    ),
    Route(
        "POST",
        "/v1/features",
        "Create a feature",
        create_feature,
        {201: FeatureDocument, 200: FeatureDocument},
        _DEFINING,
        body=FeatureDocument,
        description="201: it is new. 200: it exists as this very one.",
    ),
    Route(
        "GET",
        "/v1/features/{code}",
        "Read a feature",
        get_feature,
        {200: FeatureDocument},
        Permit(_USERS, nothing, _feature),
    ),
    Route(
        "PUT",
        "/v1/features/{code}",
        "Change a feature",
        update_feature,
        {200: FeatureDocument},
        _DEFINING,
        body=FeatureDocument,
        description="Everything but its code and its time zone, for events from then on.",
    ),
    Route(
        "DELETE",
        "/v1/features/{code}",
        "Delete a feature and its grants",
        delete_feature,
        {204: None},
        _DEFINING,
    ),
    Route(
        "GET",
        "/v1/grants",
        "List an account's grants",
        list_grants,
        {200: GrantDocuments},
        READING,
        EntitlementParams,
        is_short=always,
    ),
    Route(
        "POST",
        "/v1/grants",
        "Grant an account an amount",
        create_grant,
        {201: GrantMade, 200: GrantMade},
        _CREDITING,
        body=NewGrant,
        finishes=True,
        description="201: it is new. 200: an earlier request has made this very grant.",
    ),
    Route(
        "PUT",
        "/v1/grants",
        "Change a grant",
        change_grant,
        {204: None},
        _CREDITING,
        body=ChangedGrant,
        finishes=True,
        description="What was used in the present window stays granted.",
    ),
    Route(
        "GET",
        "/v1/entitlements",
        "Read what an account may use",
        get_entitlement,
        {200: EntitlementDocument},
        CUSTOMERS_READING,
        OwnEntitlementParams,
        is_short=always,
    ),
]
