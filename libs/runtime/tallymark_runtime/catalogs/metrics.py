"""Catalogs of the cluster's metrics, their units and sources, and the cluster's features.

`MetricCatalog.fetch` first lets the catalog catch up, so it finds a metric that was just created through
another gateway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from tallymark_protocol.definitions.features import FeatureRecord, grants_metric
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.model import EventSource, Feature
from tallymark_runtime.cluster.catalog import Catalog, RecordCatalog
from tallymark_runtime.cluster.records import (
    EPOCH_BASE,
    FEATURES,
    METRICS,
    SOURCES,
    UNITS,
    EpochBase,
    decimals_of,
    decode_value,
    feature_key,
    feature_of,
    metric_key,
    metric_of,
    units_key,
)
from tallymark_runtime.coordinator import Coordinator, KeyValue


class MetricCatalog(Catalog):
    """The metrics.

    `on_change` is called with each changed record; with `deleted=True` when the metric is gone.
    """

    def __init__(
        self, coordinator: Coordinator, on_change: Callable[[MetricRecord], None] = lambda _: None
    ) -> None:
        super().__init__(coordinator, METRICS)
        self._on_change = on_change
        self._records: dict[str, MetricRecord] = {}
        self.epoch_base = 0  # the highest that is known here

    @property
    def newest_uid(self) -> int:
        """The highest uid up to which the catalog has every metric that isn't deleted."""
        return self.epoch_base + self.revision

    async def start(self) -> None:
        """Begin to follow; return when the present items are known."""
        await self._read_base()
        await super().start()

    async def wait_uid(self, uid: int) -> None:
        """Wait until the catalog has seen the metric with this uid. Raises as `wait_revision` does."""
        if uid > self.newest_uid:
            await self._read_base()
            await self.wait_revision(uid - self.epoch_base)

    async def _read_base(self) -> None:
        item = await self.coordinator.get(EPOCH_BASE)
        if item is not None:
            found = decode_value(EpochBase, item)
            self.epoch_base = max(self.epoch_base, found.base)

    def on_put(self, item: KeyValue) -> None:
        """Take a metric that was created or changed."""
        record = metric_of(item)
        self.epoch_base = max(self.epoch_base, record.uid - item.create_revision)
        self._records[record.schema.code] = record
        self._on_change(record)

    def on_delete(self, item: KeyValue) -> None:
        """Forget a metric that was deleted."""
        record = metric_of(item)
        self._records.pop(record.schema.code, None)
        self._on_change(msgspec.structs.replace(record, deleted=True))

    def get(self, code: str) -> MetricRecord | None:
        """Return the metric with this code; None where the catalog has none."""
        return self._records.get(code)

    def all(self) -> list[MetricRecord]:
        """Return all metrics of the catalog, by code."""
        return [self._records[code] for code in sorted(self._records)]

    def voids_of(self, code: str) -> str | None:
        """Return the code of the part with a metric's voided events; None if none was ever voided."""
        record = self.get(code)
        uids = set() if record is None else {part.uid for part in record.parts if part.subtracts}
        return next((other.schema.code for other in self.all() if other.uid in uids), None)

    async def fetch(self, code: str) -> MetricRecord | None:
        """Return the metric with this code as the coordinator has it now, after the catalog has caught up."""
        await self.catch_up()
        return self._records.get(code)


class UnitsCatalog(Catalog):
    """The units of metrics.

    A metric's units are read with its first use, as this catalog may be behind that of metrics.

    Attributes:
        known: by the uids of metrics that were read, their decimals.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(coordinator, UNITS)
        self.known: dict[int, int | None] = {}
        self._changes = 0  # how often `known` was cleared

    async def read(self, record: MetricRecord) -> MetricRecord:
        """Return a metric with the decimals of its units.

        Raises:
            UnavailableError: the coordinator can't be reached.
        """
        while record.uid not in self.known:
            code, changes = record.schema.code, self._changes
            metric, units = (
                await self.coordinator.get(metric_key(code)),
                await self.coordinator.get(units_key(code)),
            )
            if changes != self._changes:
                continue  # the units were set meanwhile, and the answers may be older
            is_same = metric is not None and metric_of(metric).uid == record.uid
            self.known[record.uid] = decimals_of(metric, units) if is_same and metric is not None else None
        return self.with_units(record)

    def with_units(self, record: MetricRecord) -> MetricRecord:
        """Return a metric that was read with the decimals of its units."""
        decimals = self.known[record.uid]
        if decimals is None:
            return record
        return msgspec.structs.replace(
            record, schema=msgspec.structs.replace(record.schema, decimals=decimals)
        )

    def on_put(self, item: KeyValue) -> None:  # noqa: ARG002 - whichever it is, it is read again
        """Take notice that a metric's units were set."""
        self._changes += 1
        self.known.clear()

    on_delete = on_put


class SourceCatalog(RecordCatalog[EventSource]):
    """The sources of metrics, by code. `on_change` is called once after each batch of changes."""

    def __init__(self, coordinator: Coordinator, on_change: Callable[[], None] = lambda: None) -> None:
        super().__init__(coordinator, SOURCES, EventSource, self._note_change)
        self._on_batch = on_change
        self._has_changed = False

    def _note_change(self) -> None:
        self._has_changed = True

    def _advance(self, revision: int) -> None:
        if self._has_changed:
            self._has_changed = False
            self._on_batch()
        super()._advance(revision)

    def of_type(self, kind: str) -> list[tuple[str, EventSource]]:
        """Return the codes and sources of the metrics that count CloudEvents of a type, by code."""
        return self._that(lambda source: source.type == kind and not source.metric)

    def of_metrics(self) -> list[tuple[str, EventSource]]:
        """Return the codes and sources of the metrics that count events of another metric, by code."""
        return self._that(lambda source: bool(source.metric))

    def _that(self, counts: Callable[[EventSource], bool]) -> list[tuple[str, EventSource]]:
        return [(code, self.records[code]) for code in sorted(self.records) if counts(self.records[code])]


class FeatureCatalog(Catalog):
    """The features. `on_change` is called when some were created, changed or deleted."""

    def __init__(self, coordinator: Coordinator, on_change: Callable[[], None] = lambda: None) -> None:
        super().__init__(coordinator, FEATURES)
        self._on_change = on_change
        self._has_changed = False
        self._records: dict[bytes, FeatureRecord] = {}
        self._by_metric: dict[str, Feature] = {}

    def on_put(self, item: KeyValue) -> None:
        """Take a feature that was created or changed."""
        self._records[item.key] = feature_of(item)
        self._has_changed = True

    def on_delete(self, item: KeyValue) -> None:
        """Forget a feature that was deleted."""
        self._records.pop(item.key, None)
        self._has_changed = True

    def _advance(self, revision: int) -> None:
        super()._advance(revision)
        if self._has_changed:
            self._has_changed = False
            features = [record.feature for record in self._records.values()]
            self._by_metric = {draw.metric: feature for feature in features for draw in feature.draws}
            self._on_change()

    def drawn_on_by(self, metric: str) -> Feature | None:
        """Return the feature on which a metric draws, as far as the catalog knows."""
        return self._by_metric.get(metric)

    def get(self, code: str) -> FeatureRecord | None:
        """Return the feature with this code, as far as the catalog knows."""
        return self._records.get(feature_key(code))

    def all(self) -> list[FeatureRecord]:
        """Return all features, by code."""
        return [self._records[key] for key in sorted(self._records)]

    async def fetch(self, code: str) -> FeatureRecord | None:
        """Return the feature with this code; None where there is none, also after the coordinator was asked.

        Raises:
            UnavailableError: the coordinator can't be reached.
        """
        key = feature_key(code)
        if key not in self._records:
            await self.catch_up()
        return self._records.get(key)


class ScaledFeatureCatalog(FeatureCatalog):
    """The features with the decimals of their amounts. A feature appears only when its decimals are known.

    Attributes:
        decimals: by the uid of each feature.
    """

    def __init__(self, coordinator: Coordinator, on_change: Callable[[], None] = lambda: None) -> None:
        super().__init__(coordinator, on_change)
        self._units = Catalog(coordinator, UNITS)
        self.decimals: dict[int, int] = {}

    async def start(self) -> None:
        """Begin to follow; return when the present items are known."""
        await self._units.start()
        await super().start()

    async def close(self) -> None:
        """Stop following."""
        await super().close()
        await self._units.close()

    async def _prepare(self, items: Iterable[KeyValue]) -> None:
        if any(item.create_revision > self._units.revision for item in items):
            await self._units.renew()

    def on_put(self, item: KeyValue) -> None:
        """Take a feature that was created or changed."""
        super().on_put(item)
        record = self._records[item.key]
        units = self._units.item(units_key(grants_metric(record.feature.code)))
        self.decimals.setdefault(record.uid, decimals_of(item, units) or 0)

    def on_delete(self, item: KeyValue) -> None:
        """Forget a feature that was deleted."""
        if (record := self._records.get(item.key)) is not None:
            self.decimals.pop(record.uid, None)
        super().on_delete(item)

    def decimals_of(self, code: str) -> int | None:
        """Return the decimals of a feature's amounts; None if the catalog lacks the feature."""
        record = self.get(code)
        return None if record is None else self.decimals.get(record.uid)

    def metric_decimals(self, metrics: MetricCatalog, record: MetricRecord) -> int:
        """Return the decimals of the thresholds of one of a catalog's metrics."""
        item = metrics.item(metric_key(record.schema.code))
        if item is None or not record.schema.aggregation.has_values:
            return 0
        return decimals_of(item, self._units.item(units_key(record.schema.code))) or 0
