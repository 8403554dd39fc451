"""Creates, updates, lists and deletes features, with transactions on the coordinator keys `features/<code>`.

Each feature has an internal metric whose events are its grants. One transaction creates both, so they share a
uid. The metrics for monthly usage and overage tracking need their own uids, so each of them is created
beforehand.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from tallymark_ingest.cluster.node_releases import ALL_ROLES, OlderReleaseError, check_nodes
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import (
    DECIMALS_CHANGED,
    FeatureRecord,
    check_draws,
    check_feature,
    encode_feature,
    grants_metric,
    grants_schema,
    overage_and_alert_schemas,
    own_metrics,
    without_prices,
    without_tracking,
)
from tallymark_protocol.definitions.metrics import encode_record, make_record
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    FeatureDelete,
    FeatureList,
    FeaturesResult,
    FeatureUpdate,
    Found,
)
from tallymark_protocol.model import Feature, MetricSchema
from tallymark_protocol.periods.zones import transitions
from tallymark_protocol.rules.model_rates import check_markup
from tallymark_runtime.catalogs.plans import read_plans
from tallymark_runtime.cluster.epochs import read_base
from tallymark_runtime.cluster.late_changes import check_found, created_anew
from tallymark_runtime.cluster.records import (
    FEATURES,
    Units,
    decimals_of,
    feature_key,
    feature_of,
    former_units_key,
    metric_key,
    metric_of,
    source_of,
    sources_key,
    units_key,
)
from tallymark_runtime.coordinator.port import (
    Compare,
    Coordinator,
    Delete,
    Get,
    KeyValue,
    Operation,
    Put,
    absent,
    unchanged,
)
from tallymark_runtime.recovery.records import take_regained

WHOLE_FEATURES: Final = FeatureList(knows_prices=True, knows_books=True, knows_caps=True, knows_units=True)
_ATTEMPTS_MAX: Final = 8  # attempts at a change with which other changes interfere


class FeatureAdmin:
    """Changes and lists features.

    Attributes:
        revision: of the last change that was made here.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self.revision = 0

    async def listed(self, call: FeatureList) -> FeaturesResult:
        """Return all features, as the caller's release can read them."""
        records = [feature_of(item) for item in (await self._coordinator.range(FEATURES)).items]
        return FeaturesResult(
            [_readable(record.feature, call) for record in records],
            {record.feature.code: Found(record.uid, record.version) for record in records},
        )

    async def create(self, feature: Feature) -> Feature:
        """Create a feature.

        Raises:
            InvalidRequestError: it breaks a rule, or another feature has one of its metrics.
            NotFoundError: one of its metrics doesn't exist.
            AlreadyExistsError: the code is taken; `identical` says whether by an equal feature.
            UnavailableError: some node runs a release that doesn't know features.
        """
        check_feature(feature)
        zone = transitions(feature.time_zone)
        key, holder = feature_key(feature.code), metric_key(grants_metric(feature.code))
        for _ in range(_ATTEMPTS_MAX):
            present = await self._coordinator.get(key)
            if present is not None:
                identical = feature_of(present).feature == feature
                if identical and await take_regained(self._coordinator, FEATURES, feature.code):
                    return feature
                how = (
                    "with the same definition"
                    if identical
                    else "with a different definition: update it, or choose another code"
                )
                raise AlreadyExistsError(
                    f"the feature {feature.code!r} exists already, {how}",
                    code=ErrorCode.FEATURE_EXISTS,
                    details={"identical": identical},
                )
            await check_nodes(self._coordinator, lambda node: node.knows_features, "doesn't support features")
            metrics, decimals = await self._metrics(feature)
            tracking = await self._create_tracking_metrics(feature, decimals, absent(key))
            if tracking is None:
                continue
            read = await read_base(self._coordinator)
            schema = grants_schema(feature, decimals)
            record = FeatureRecord(read.base, 1, feature, _uids(metrics), zone, tracking_uids=_pair(tracking))
            change: list[Operation] = [
                Put(key, encode_feature(record)),
                Put(holder, encode_record(make_record(read.base, schema))),
            ]
            if decimals is not None:
                change.append(Put(units_key(schema.code), msgspec.msgpack.encode(Units(decimals))))
            conditions = [absent(key), absent(holder), read.condition, *map(unchanged, [*metrics, *tracking])]
            result = await self._coordinator.txn(conditions, change, [Get(holder)])
            if result.succeeded:
                self.revision = result.revision
                return feature
            if result.results[0] and await self._coordinator.get(key) is None:
                raise InvalidRequestError(
                    f"the metric {schema.code!r} exists, and would hold the feature's grants: choose another "
                    "code",
                    code=ErrorCode.INVALID_SCHEMA,
                )
        raise _contended(feature.code)

    async def update(self, call: FeatureUpdate) -> Feature:
        """Change a feature.

        Later events draw at the new rates, and the default allowance changes at once. A feature that lacks
        usage tracking gets usage tracking, even if nothing else changes.

        Raises as `create`. Also raises NotFoundError if there is no feature with this code, and
        UnavailableError (CHANGED) if the feature's version differs from the call's `found`.
        """
        feature = call.feature
        check_feature(feature)
        for _ in range(_ATTEMPTS_MAX):
            item = await self._find(feature.code)
            old = feature_of(item)
            if old.feature == feature and (
                old.tracking_uids is not None or not await self._can_track_usage(feature)
            ):
                return feature
            check_found(call.found, old.uid, old.version, f"the feature {feature.code!r}")
            if _readable(old.feature, call) != old.feature:
                raise InvalidRequestError(
                    f"the feature {feature.code!r} has rates by a dimension, alerts, caps, a unit or a soft "
                    "limit, which this client's release would drop: update the client",
                    code=ErrorCode.INVALID_SCHEMA,
                )
            metrics, decimals = await self._check_update(old, feature)
            tracking = (
                ()
                if old.tracking_uids
                else await self._create_tracking_metrics(feature, decimals, unchanged(item))
            )
            if tracking is None:
                continue
            base = old.uid - item.create_revision
            record = FeatureRecord(
                base,
                old.version + 1,
                feature,
                _uids(metrics),
                old.zone,
                tracking_uids=old.tracking_uids or _pair(tracking),
                plan=old.plan,
            )
            result = await self._coordinator.txn(
                [*map(unchanged, [item, *metrics, *tracking])], [Put(item.key, encode_feature(record))]
            )
            if result.succeeded:
                self.revision = result.revision
                return feature
        raise _contended(feature.code)

    async def _check_update(
        self, old: FeatureRecord, feature: Feature
    ) -> tuple[Sequence[KeyValue], int | None]:
        """Check that a definition can replace the stored one. Return the result of `_metrics`."""
        if old.feature.time_zone != feature.time_zone:
            raise InvalidRequestError(
                f"time_zone of a feature can't change: {old.feature.time_zone} to {feature.time_zone}",
                code=ErrorCode.INVALID_SCHEMA,
            )
        metrics, decimals = await self._metrics(feature)
        if await self._stored_decimals(feature.code, decimals) != decimals and feature.draws:
            raise InvalidRequestError(DECIMALS_CHANGED, code=ErrorCode.INVALID_SCHEMA)
        return metrics, decimals

    async def _stored_decimals(self, code: str, otherwise: int | None = None) -> int | None:
        """Return the decimals of a feature's amounts, or `otherwise` if the metric of its grants is gone."""
        reads = [Get(key_of(grants_metric(code))) for key_of in (metric_key, units_key)]
        held, units = (await self._coordinator.txn([], reads)).results
        return decimals_of(held[0], next(iter(units), None)) if held else otherwise

    async def check_backdating(self, feature: Feature) -> int | None:
        """Check an update whose rates are to be dated back, and return the decimals of its amounts.

        Raises as `update`.
        """
        old = feature_of(await self._find(feature.code))
        if old.tracking_uids is None:
            raise InvalidRequestError(
                f"the feature {feature.code!r} has no monthly usage to recount: update it without `since`"
            )
        if removed := {one.metric for one in old.feature.draws} - {one.metric for one in feature.draws}:
            raise InvalidRequestError(
                f"the removal of the metric {min(removed)!r} can't be dated back: date back a draw with `by` "
                "and the rate 0 as `otherwise`, or remove the metric without `since`"
            )
        return (await self._check_update(old, feature))[1]

    async def delete(self, call: FeatureDelete) -> Feature:
        """Delete a feature with its grants and usage tracking, and return it as it was.

        With `found`, delete only the feature with this uid.

        The events that made the grants stay.
        """
        code, found = call.code, call.found
        for _ in range(_ATTEMPTS_MAX):
            item = await self._find(code)
            if found is not None and found.uid != feature_of(item).uid:
                raise created_anew(f"the feature {code!r}")
            plans = await read_plans(self._coordinator)
            for record in plans.all_current():
                if code in record.plan.features:
                    raise InvalidRequestError(
                        f"a plan includes the feature {code!r}: update or delete the plan first",
                        code=ErrorCode.INVALID_SCHEMA,
                    )
            own = [key_of(metric) for metric in own_metrics(code) for key_of in (metric_key, units_key)]
            decimals = b"%d" % (await self._stored_decimals(code) or 0)
            kept = Put(former_units_key(feature_of(item).uid), decimals)
            result = await self._coordinator.txn(
                [unchanged(item), plans.condition], [*map(Delete, [item.key, *own]), kept]
            )
            if result.succeeded:
                self.revision = result.revision
                return _readable(feature_of(item).feature, call)
        raise _contended(code)

    async def _can_track_usage(self, feature: Feature) -> bool:
        """Return whether a feature gets monthly usage and overage tracking.

        Raises:
            UnavailableError: the feature needs usage tracking, and some node doesn't support it.
        """
        try:
            await check_nodes(
                self._coordinator,
                lambda node: node.knows_plans,
                "doesn't support soft limits or feature alerts",
                ALL_ROLES,
            )
        except OlderReleaseError:
            if feature.needs_books:
                raise
            return False
        return bool(feature.draws)

    async def _create_tracking_metrics(
        self, feature: Feature, decimals: int | None, condition: Compare
    ) -> Sequence[KeyValue] | None:
        """Create and return a feature's usage tracking metrics, if it can have them.

        Return None if another change has interfered.

        An attempt that was cut off may have left such a metric, which has no event. `condition` holds while
        the feature has no tracking.
        """
        if not await self._can_track_usage(feature):
            return ()
        found = []
        for schema in overage_and_alert_schemas(feature, decimals):
            key, units = metric_key(schema.code), units_key(schema.code)
            left = await self._coordinator.get(key)
            if left is not None and metric_of(left).schema.time_zone != schema.time_zone:
                await self._coordinator.txn([condition, unchanged(left)], [Delete(key)])
                return None
            read = await read_base(self._coordinator)
            change: list[Operation] = [
                Put(key, encode_record(make_record(read.base, schema)) if left is None else left.value),
                Delete(units) if decimals is None else Put(units, msgspec.msgpack.encode(Units(decimals))),
            ]
            result = await self._coordinator.txn(
                [condition, read.condition, absent(key) if left is None else unchanged(left)], change
            )
            made = await self._coordinator.get(key)
            if not result.succeeded or made is None or made.mod_revision != result.revision:
                return None
            found.append(made)
        return found

    async def _find(self, code: str) -> KeyValue:
        item = await self._coordinator.get(feature_key(code))
        if item is None:
            raise NotFoundError(f"there is no feature {code!r:.80}")
        return item

    async def _metrics(self, feature: Feature) -> tuple[Sequence[KeyValue], int | None]:
        """Return the metrics that a feature names, and the decimals of its amounts."""
        if feature.has_prices:
            await check_nodes(
                self._coordinator, lambda node: node.knows_prices, "doesn't support rates by a dimension"
            )
        if feature.unit is not None:
            await check_nodes(
                self._coordinator, lambda node: node.knows_terms, "doesn't support units", ALL_ROLES
            )
        if feature.caps:
            await check_nodes(
                self._coordinator, lambda node: node.knows_operations, "doesn't support caps", ALL_ROLES
            )
        listed = await self._coordinator.range(FEATURES)
        others = [known for item in listed.items if (known := feature_of(item).feature).code != feature.code]
        if len(others) >= limits.FEATURES_MAX:
            raise InvalidRequestError(f"a cluster has at most {limits.FEATURES_MAX} features")
        found: list[KeyValue] = []
        schemas: list[MetricSchema] = []
        for draw in feature.draws:
            for other in others:
                if any(taken.metric == draw.metric for taken in other.draws):
                    raise InvalidRequestError(
                        f"the metric {draw.metric!r} draws on the feature {other.code!r} already",
                        code=ErrorCode.INVALID_SCHEMA,
                        details={"features": [other.code]},
                    )
            read = await self._coordinator.txn(
                [],
                [Get(metric_key(draw.metric)), Get(units_key(draw.metric)), Get(sources_key(draw.metric))],
            )
            items, units, sources = read.results
            if not items:
                raise NotFoundError(f"there is no metric {draw.metric!r:.80}", code=ErrorCode.UNKNOWN_METRIC)
            source = source_of(items[0], next(iter(sources), None))
            if source is not None and source.metric:
                raise InvalidRequestError(
                    f"the metric {draw.metric!r} is a derived metric: only metrics with events of their own "
                    "draw on features",
                    code=ErrorCode.INVALID_SCHEMA,
                )
            found.append(items[0])
            decimals = decimals_of(items[0], next(iter(units), None))
            schemas.append(msgspec.structs.replace(metric_of(items[0]).schema, decimals=decimals))
        check_markup(feature, schemas)
        return found, check_draws(feature, schemas)


async def check_not_drawn(coordinator: Coordinator, code: str) -> None:
    """Refuse to delete a metric that a feature needs, or to change what its events use up.

    Raises:
        InvalidRequestError: it draws on a feature, or holds a feature's grants or usage tracking.
    """
    for item in (await coordinator.range(FEATURES)).items:
        feature = feature_of(item).feature
        if code in own_metrics(feature.code) or any(draw.metric == code for draw in feature.draws):
            raise InvalidRequestError(
                f"the feature {feature.code!r} needs the metric {code!r}: change or delete the feature first",
                code=ErrorCode.INVALID_SCHEMA,
                details={"features": [feature.code]},
            )


def _uids(metrics: Sequence[KeyValue]) -> list[int]:
    return [metric_of(item).uid for item in metrics]


def _pair(tracking: Sequence[KeyValue]) -> tuple[int, int] | None:
    return (metric_of(tracking[0]).uid, metric_of(tracking[1]).uid) if tracking else None


def _readable(feature: Feature, call: FeatureList | FeatureUpdate | FeatureDelete) -> Feature:
    """Return a feature as the caller's release can read it."""
    feature = feature if call.knows_units else msgspec.structs.replace(feature, unit=None)
    feature = feature if call.knows_caps else msgspec.structs.replace(feature, caps=[])
    feature = feature if call.knows_books else without_tracking(feature)
    return feature if call.knows_prices else without_prices(feature)


def _contended(code: str) -> UnavailableError:
    return UnavailableError(
        f"the feature {code!r} is being changed by another administrator at the same time"
    )
