"""Handles the calls about metrics, features and plans.

After a change the gateway notifies the stores, so that the change applies to the caller's next events and
queries.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Protocol

import msgspec

from tallymark import AsyncClient, internal
from tallymark_ingest.definitions.feature_units import feature_decimals, feature_units
from tallymark_ingest.definitions.features import FeatureAdmin
from tallymark_ingest.definitions.file_values import check_decimals, may_change_units
from tallymark_ingest.definitions.metrics import Covered, MetricsAdmin
from tallymark_ingest.definitions.plans import PlanAdmin
from tallymark_ingest.history.loads import LoadAdmin
from tallymark_ingest.leaders import Leaders, seconds_left
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import check_feature
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.messages import (
    BackdatingResult,
    BackdatingStep,
    BeginsResult,
    BillsPage,
    BillsReview,
    FeatureCreate,
    FeatureDelete,
    FeatureList,
    FeaturesResult,
    FeatureUnits,
    FeatureUnitsGet,
    FeatureUpdate,
    MetricBegins,
    MetricCreate,
    MetricDelete,
    MetricInfo,
    MetricList,
    MetricsResult,
    MetricUpdate,
    PlanCreate,
    PlanDelete,
    PlanList,
    PlanPreview,
    PlansResult,
    PlanUpdate,
    ReviewFlagsGet,
    ReviewFlagsResult,
    StoreBackdating,
    StoreBills,
    StoreSources,
)
from tallymark_protocol.model import Feature, MetricSchema, Plan
from tallymark_protocol.periods.instants import to_ns
from tallymark_protocol.permissions import covers_feature
from tallymark_runtime.auth.delegation import on_behalf_of
from tallymark_runtime.coordinator.port import Coordinator
from tallymark_runtime.server.handlers import Origin, handles


class Appends(Protocol):
    """What the calls need of the gateway's core."""

    metrics_revision: int


class DefinitionCalls:
    """Answers the calls about definitions. An answer has only those that the caller's key covers.

    Args:
        coordinator: has the definitions.
        leaders: asks the stores.
        core: the gateway's core, whose appends carry the revision of the metrics.
        loads: updates a metric's loads when the metric changes.
        subscribers: returns by plan and version how many accounts are on it.
        connected: returns a client of this cluster.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        leaders: Leaders,
        core: Appends,
        loads: LoadAdmin,
        subscribers: Callable[[], Awaitable[dict[str, dict[int, int]]]],
        connected: Callable[[], Awaitable[AsyncClient]],
    ) -> None:
        self.metrics = MetricsAdmin(coordinator)
        self.features = FeatureAdmin(coordinator)
        self._plans = PlanAdmin(coordinator, subscribers)
        self._coordinator = coordinator
        self._leaders = leaders
        self._core = core
        self._loads = loads
        self._connected = connected

    # ------------------------------------------------------------ metrics

    @handles
    async def _create_metric(self, call: MetricCreate, origin: Origin) -> MetricsResult:
        known = self.metrics.sources_revision
        record = await self._run(origin, partial(self.metrics.create, call.schema))
        return await self._announce_metrics(known, [record], origin)

    @handles
    async def _update_metric(self, call: MetricUpdate, origin: Origin) -> MetricsResult:
        if call.schema.decimals:
            await self._check_decimals(origin, call.schema)
        known = self.metrics.sources_revision
        old = None if call.schema.grace_seconds is None else await self.metrics.stored(call.schema.code)
        record = await self._run(origin, partial(self.metrics.update, call.schema, found=call.found))
        await self._loads.follow(call.schema.code)
        self._core.metrics_revision = max(self._core.metrics_revision, self._loads.revision)
        result = await self._announce_metrics(known, [record], origin)
        # A new grace period seals totals. The leaders must know it before the answer, or events through other
        # gateways could still change these totals. A call that changes nothing does the same, because it may
        # be a retry of the call that set the grace period.
        if old is not None and (old.schema.grace_seconds is None or old.version == record.version):
            await self._leaders.commit_metrics(self.metrics.revision)
        return result

    @handles
    async def _delete_metric(self, call: MetricDelete, origin: Origin) -> MetricsResult:
        await self._review_bills()
        known = self.metrics.sources_revision
        record = await self._run(origin, lambda _: self.metrics.delete(call.code, call.found))
        await self._loads.forget(call.code)
        return await self._announce_metrics(known, [record], origin)

    @handles
    async def _list_metrics(self, call: MetricList, origin: Origin) -> MetricsResult:
        known = self.metrics.sources_revision
        records = await self._run(origin, partial(self.metrics.listed, call))
        return await self._announce_metrics(known, records, origin, call.zones_of)

    async def _run[T](self, origin: Origin, step: Callable[[Covered], Awaitable[T]]) -> T:
        """Run a step of `MetricsAdmin`, which gets the metrics that the caller's key covers."""
        try:
            return await step(origin.permissions.metrics)
        finally:
            # The caller's next events are to be judged by the metric as it now is, even if this call changed
            # nothing.
            self._core.metrics_revision = self.metrics.revision

    async def _announce_metrics(
        self, known: int, records: list[MetricRecord], origin: Origin, zones_of: Iterable[str] = ()
    ) -> MetricsResult:
        """Tell the stores of sources that have changed since a revision, and return the answer."""
        if self.metrics.sources_revision > known:
            await self._leaders.tell_stores(StoreSources(self.metrics.sources_revision))
        covered, with_zone = origin.permissions.metrics, set(zones_of)
        return MetricsResult(
            [
                MetricInfo(
                    one.uid, one.version, one.schema, one.zone if one.schema.code in with_zone else None
                )
                for one in records
                if covered is None or one.schema.code in covered
            ]
        )

    async def _check_decimals(self, origin: Origin, schema: MetricSchema) -> None:
        for record in await self.metrics.list():
            if record.schema.code == schema.code and may_change_units(record.schema, schema):
                with on_behalf_of(origin.actor.permissions):
                    await check_decimals(await self._connected(), schema)

    @handles
    async def _begins(self, call: MetricBegins) -> BeginsResult:
        """Say from which offsets on partitions count for a metric, by themselves and by its source."""
        if not call.code:
            await self._leaders.commit_metrics(max(self.metrics.revision, call.revision))
            return BeginsResult({})
        source = await self.metrics.source_of_metric(call.code)
        revision = max(self.metrics.revision, call.revision)
        known = await self._leaders.commit_metrics(revision, call.code, source.revision)
        if source.revision and any(one.source_offset < 0 for one in known.values()):
            raise UnavailableError(f"the source of {call.code!r} was changed at the same time: call again")
        return BeginsResult(
            {partition: one.first_offset for partition, one in known.items()},
            {partition: one.source_offset for partition, one in known.items()} if source.revision else {},
            source.metric,
            source.revision,
        )

    # ------------------------------------------------------------ features and plans

    @handles
    async def _create_feature(self, call: FeatureCreate, origin: Origin) -> FeaturesResult:
        return await self._change_feature(self.features.create(call.feature), origin)

    @handles
    async def _update_feature(self, call: FeatureUpdate, origin: Origin) -> FeaturesResult:
        return await self._change_feature(self.features.update(call), origin)

    @handles
    async def _backdate(self, call: BackdatingStep) -> BackdatingResult:
        check_feature(call.feature)
        to_ns(call.since_ns)
        decimals = await self.features.check_backdating(call.feature) if call.is_preview else None
        partition = self._leaders.partition_of_page(call.partition, 0)
        result = await self._leaders.ask(partition, StoreBackdating(call), BackdatingResult)
        return msgspec.structs.replace(result, decimals=decimals)

    @handles
    async def _delete_feature(self, call: FeatureDelete, origin: Origin) -> FeaturesResult:
        await self._review_bills()
        return await self._change_feature(self.features.delete(call), origin)

    @handles
    async def _list_features(self, call: FeatureList, origin: Origin) -> FeaturesResult:
        result = await self.features.listed(call)
        permissions = origin.permissions
        features = [feature for feature in result.features if covers_feature(permissions, feature.code)]
        return FeaturesResult(
            features,
            {code: found for code, found in result.found.items() if covers_feature(permissions, code)},
            await feature_decimals(self._coordinator, (feature.code for feature in features)),
        )

    @handles
    async def _get_units(self, call: FeatureUnitsGet) -> FeatureUnits:
        if len(call.features) > limits.FEATURES_MAX:
            raise InvalidRequestError(f"a call names at most {limits.FEATURES_MAX} features")
        return FeatureUnits(await feature_units(self._coordinator, call.features, with_names=call.with_names))

    async def _change_feature(self, change: Awaitable[Feature], origin: Origin) -> FeaturesResult:
        known = self.features.revision
        feature = await change
        await self._announce_features(known, self.features.revision)
        if not covers_feature(origin.permissions, feature.code):
            return FeaturesResult([])
        return FeaturesResult([feature], decimals=await feature_decimals(self._coordinator, [feature.code]))

    @handles
    async def _store_plan(self, call: PlanCreate | PlanUpdate | PlanPreview) -> PlansResult:
        return await self._change_plan(self._plans.store(call))

    @handles
    async def _delete_plan(self, call: PlanDelete) -> PlansResult:
        return await self._change_plan(self._plans.delete(call))

    @handles
    async def _list_plans(self, call: PlanList) -> PlansResult:
        return await self._plans_result(await self._plans.listed(call.code))

    async def _change_plan(self, change: Awaitable[Plan]) -> PlansResult:
        known = self._plans.features_revision
        plan = await change
        await self._announce_features(known, self._plans.features_revision)
        return await self._plans_result([plan])

    async def _plans_result(self, plans: list[Plan]) -> PlansResult:
        codes = (code for plan in plans for code in plan.features)
        return PlansResult(plans, await feature_decimals(self._coordinator, codes))

    async def _announce_features(self, known: int, revision: int) -> None:
        """Have the caller's next events go by the features as of a revision, if it is above a known one."""
        if revision > known:
            self._core.metrics_revision = max(self._core.metrics_revision, revision)
            await self._leaders.tell_stores(StoreSources(0, revision))

    async def _review_bills(self) -> None:
        """Have the adjustments made that are due, while their metrics and features exist.

        Raises TallymarkError.
        """
        for partition in range(self._leaders.partition_count):
            question = StoreBills(partition, ReviewFlagsGet(None))
            try:
                found = await self._leaders.ask(partition, question, ReviewFlagsResult)
            except TallymarkError:  # a deletion needs no partition, and an older store has no bills
                continue
            if found.flags or found.of_all is not None:
                review, left_s = BillsReview(partition=partition), seconds_left()
                await internal.query(await self._connected(), review, BillsPage, left_s)
