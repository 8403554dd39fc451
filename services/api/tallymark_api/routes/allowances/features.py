"""`/v1/features`: creates, reads, changes and deletes features."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

import msgspec

from tallymark import AlreadyExistsError, Feature, InvalidRequestError, MetricSchema
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import covered_metrics, nothing
from tallymark_documents.features import (
    BackdatingDocument,
    FeatureDocument,
    backdating_document,
    feature_document,
    feature_of,
    unit_of,
)
from tallymark_documents.plans import Decimals
from tallymark_protocol.definitions.features import amount_decimals, grants_metric
from tallymark_protocol.errors import NotFoundError
from tallymark_protocol.limits import FEATURE_DRAWS_MAX, FEATURES_MAX
from tallymark_protocol.permissions import Right, covers_feature


class FeatureDocuments(msgspec.Struct, frozen=True):
    """All features, by code."""

    features: list[FeatureDocument]


class BackdatingRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Which rates are dated back, and how far."""

    since: str  # RFC 3339: the event time from which the lower rates apply.
    feature: FeatureDocument | None = None  # A new definition. Default: the stored one.
    # The rates to date back, such as `small`, `otherwise` or `clips:all`. Required if `feature` changes
    # rates, and others would get lower too.
    only: list[str] | None = None
    preview: bool = False  # Only return what would change.


def _feature(call: Call) -> list[str]:
    """Return the metrics that a feature concerns: those that draw on it, and that of its grants."""
    named = call.document.feature if isinstance(call.document, BackdatingRequest) else call.document
    codes = [] if named is None else [grants_metric(named.code), *(draw.metric for draw in named.draws)]
    return [grants_metric(call.path["code"]), *codes] if "code" in call.path else codes


_USERS = (Right.INGEST, Right.READ, Right.MANAGE)
_DEFINING = Permit((Right.MANAGE,), metrics=_feature)
ROUTES = Routes()


@ROUTES.add("GET", "/v1/features", {200: FeatureDocuments}, Permit(_USERS, nothing, covered_metrics))
async def list_features(context: ApiContext, call: Call) -> Answer:
    """List features."""
    found = await context.client.features.list()
    covered = [feature for feature in found if covers_feature(call.permissions, feature.code)]
    return Answer(200, FeatureDocuments([await _document_of(context, feature) for feature in covered]))


@ROUTES.add(
    "POST", "/v1/features", {201: FeatureDocument, 200: FeatureDocument}, _DEFINING, body=FeatureDocument
)
async def create_feature(context: ApiContext, call: Call) -> Answer:
    """Create a feature.

    201: the feature was created. 200: an identical feature already exists.
    """
    feature = await _feature_of(context, call.document)
    try:
        made = await context.client.features.create(feature)
    except AlreadyExistsError as error:
        if not error.identical:
            raise
        return Answer(200, await _document_of(context, feature))
    return Answer(201, await _document_of(context, made))


@ROUTES.add("GET", "/v1/features/{code}", {200: FeatureDocument}, Permit(_USERS, nothing, _feature))
async def get_feature(context: ApiContext, call: Call) -> Answer:
    """Read a feature."""
    found = await context.client.features.get(call.path["code"])
    return Answer(200, await _document_of(context, found))


@ROUTES.add("PUT", "/v1/features/{code}", {200: FeatureDocument}, _DEFINING, body=FeatureDocument)
async def update_feature(context: ApiContext, call: Call) -> Answer:
    """Change a feature.

    Everything except the code and the time zone can change. Changes apply to later events.
    """
    changed = await context.client.features.update(await _replacement(context, call, call.document))
    return Answer(200, await _document_of(context, changed))


@ROUTES.add(
    "POST", "/v1/features/{code}/backdate", {200: BackdatingDocument}, _DEFINING, body=BackdatingRequest
)
async def backdate_rates(context: ApiContext, call: Call) -> Answer:
    """Date a feature's lower rates back.

    Each event from `since` on costs the lower of its rate so far and its new rate. Closed bills get
    adjustments. This can't be undone, and a repeat changes nothing.
    """
    wanted: BackdatingRequest = call.document
    if wanted.feature is None:
        feature = await context.client.features.get(call.path["code"])
    else:
        feature = await _replacement(context, call, wanted.feature)
    found = await context.client.features.backdate(
        feature, wanted.since, only=wanted.only, preview=wanted.preview
    )
    return Answer(200, backdating_document(found))


@ROUTES.add("DELETE", "/v1/features/{code}", {204: None}, _DEFINING)
async def delete_feature(context: ApiContext, call: Call) -> Answer:
    """Delete a feature and its grants."""
    await context.client.features.delete(call.path["code"])
    return Answer(204)


async def _replacement(context: ApiContext, call: Call, document: FeatureDocument) -> Feature:
    if document.code != call.path["code"]:
        raise InvalidRequestError("the code in the body differs from the code in the path")
    return await _feature_of(context, document)


async def _feature_of(context: ApiContext, document: FeatureDocument) -> Feature:
    return feature_of(document, amount_decimals(await _drawing(context, document), unit_of(document)))


async def _document_of(context: ApiContext, feature: Feature) -> FeatureDocument:
    return feature_document(feature, amount_decimals(await _drawing(context, feature), feature.unit))


async def _drawing(context: ApiContext, feature: FeatureDocument | Feature) -> list[MetricSchema]:
    """Return the metrics that draw on a feature."""
    draws = feature.draws[:FEATURE_DRAWS_MAX]
    return [schema for draw in draws if (schema := await context.metrics.lookup(draw.metric))]


async def decimals_of(context: ApiContext, feature: str) -> int | None:
    """Return the decimals of a feature's amounts. Raises NotFoundError."""
    schema = await context.metrics.lookup(grants_metric(feature))
    if schema is None:
        raise NotFoundError(f"there is no feature {feature!r:.80}")
    return schema.decimals


async def decimals_by_feature(context: ApiContext, features: Iterable[str]) -> Decimals:
    """Return the decimals of those of some features that exist."""
    schemas = {
        code: await context.metrics.lookup(grants_metric(code)) for code in islice(features, FEATURES_MAX)
    }
    return {code: schema.decimals for code, schema in schemas.items() if schema is not None}
