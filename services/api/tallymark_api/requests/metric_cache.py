"""Caches the coordinator's metrics, features and plans, for converting values to units and showing names."""

from __future__ import annotations

from collections.abc import Container

import msgspec

from tallymark import Feature, MetricSchema
from tallymark_runtime.catalogs.metrics import FeatureCatalog, MetricCatalog, SourceCatalog, UnitsCatalog
from tallymark_runtime.catalogs.plans import PlanCatalog
from tallymark_runtime.coordinator import Coordinator


class MetricCache:
    """Follows the metrics. `start` it, `close` it."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._metrics = MetricCatalog(coordinator)
        self._units = UnitsCatalog(coordinator)
        self._sources = SourceCatalog(coordinator)
        self._features = FeatureCatalog(coordinator)
        self.plans = PlanCatalog(coordinator)

    async def start(self) -> None:
        """Begin to follow."""
        await self._metrics.start()
        await self._units.start()
        await self._sources.start()
        await self._features.start()
        await self.plans.start()

    async def close(self) -> None:
        """Stop following."""
        await self._metrics.close()
        await self._units.close()
        await self._sources.close()
        await self._features.close()
        await self.plans.close()

    def has(self, code: str) -> bool:
        """Return whether there is a metric, as far as this process knows."""
        return self._metrics.get(code) is not None

    def known(self, code: str) -> MetricSchema | None:
        """Return a metric with its units, if the coordinator needn't be asked for that."""
        record = self._metrics.get(code)
        if record is None or record.uid not in self._units.known:
            return None
        return self._units.with_units(record).schema

    async def lookup(self, code: str) -> MetricSchema | None:
        """Return a metric, with its units; None where there is none, also after the coordinator was asked.

        Raises:
            UnavailableError: the coordinator can't be reached.
        """
        if (known := self.known(code)) is not None:
            return known
        record = self._metrics.get(code) or await self._metrics.fetch(code)
        return None if record is None else (await self._units.read(record)).schema

    def known_feature_of(self, metric: str) -> Feature | None:
        """Return the feature on which a metric draws, as far as this process knows.

        A changed feature is another object.
        """
        return self._features.drawn_on_by(metric)

    async def feature_of(self, metric: str) -> Feature | None:
        """Return the feature on which a metric draws; None if the coordinator knows none either.

        Raises as `lookup`.
        """
        if self._features.drawn_on_by(metric) is None:
            await self._features.catch_up()
        return self._features.drawn_on_by(metric)

    def known_feature(self, code: str) -> Feature | None:
        """Return a feature, as far as this process knows."""
        record = self._features.get(code)
        return None if record is None else record.feature

    def unit_name(self, code: str) -> str | None:
        """Return the name of a feature's unit, as far as this process knows."""
        feature = self.known_feature(code)
        return None if feature is None or feature.unit is None else feature.unit.name

    async def counting(self, kind: str, *, is_caught_up: bool = False) -> list[MetricSchema]:
        """Return the metrics that count events of a type.

        Without any the coordinator is asked, unless the caller has just caught up.

        Raises:
            UnavailableError: the coordinator can't be reached.
        """
        named = self._sources.of_type(kind)
        if not named and not is_caught_up:
            await self._sources.catch_up()
            named = self._sources.of_type(kind)
        found = []
        for code, source in named:
            schema = await self.lookup(code)
            if schema is not None:
                found.append(msgspec.structs.replace(schema, source=source))
        return found

    async def catch_up(self) -> None:
        """Know the metrics that exist at this call, so that the next event counts for all of them.

        Raises:
            UnavailableError: the coordinator can't be reached.
        """
        await self._sources.catch_up()

    def counting_events_of(self, code: str) -> list[str]:
        """Return the codes of the metrics that count another metric's events as well."""
        return [other for other, source in self._sources.of_metrics() if source.metric == code]

    async def derived_metrics(self, codes: Container[str]) -> list[MetricSchema]:
        """Return those of some metrics that count another one's events, each with its source.

        Raises as `lookup`.
        """
        sources = [(code, source) for code, source in self._sources.of_metrics() if code in codes]
        return [
            msgspec.structs.replace(schema, source=source)
            for code, source in sources
            if (schema := await self.lookup(code))
        ]
