"""The catalogs of definitions that a store keeps in sync with the coordinator."""

from __future__ import annotations

from typing import NamedTuple

from tallymark_runtime.catalogs.metrics import MetricCatalog, ScaledFeatureCatalog, SourceCatalog
from tallymark_store.engine.derived_metrics import DerivedMetrics


class Definitions(NamedTuple):
    """The catalogs of metrics, their sources, and features."""

    metrics: MetricCatalog
    sources: SourceCatalog
    features: ScaledFeatureCatalog
    derived_metrics: DerivedMetrics  # computed from `sources`
