"""Reads the decimals and the units of features from the coordinator."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tallymark_protocol.definitions.features import grants_metric
from tallymark_protocol.messages import FeatureUnit
from tallymark_runtime.cluster.records import decimals_of, feature_key, feature_of, metric_key, units_key
from tallymark_runtime.coordinator.port import Coordinator, Get

_FEATURES_AT_ONCE: Final = 50  # etcd allows 128 operations in a transaction


async def feature_units(
    coordinator: Coordinator, features: Iterable[str], *, with_names: bool
) -> dict[str, FeatureUnit]:
    """Return the units of the features that exist.

    A feature's record can be large, so it is read only `with_names`.
    """
    codes, found = sorted(set(features)), {}
    for start in range(0, len(codes), _FEATURES_AT_ONCE):
        batch = codes[start : start + _FEATURES_AT_ONCE]
        # A feature, its grants metric and that metric's units are created in one transaction, so the metric
        # exists exactly if the feature does.
        keys = [feature_key(code) if with_names else metric_key(grants_metric(code)) for code in batch]
        keys += [units_key(grants_metric(code)) for code in batch]
        results = (await coordinator.txn([], [Get(key) for key in keys])).results
        for code, items, units in zip(batch, results, results[len(batch) :], strict=False):
            if items:
                unit = feature_of(items[0]).feature.unit if with_names else None
                decimals = decimals_of(items[0], next(iter(units), None))
                found[code] = FeatureUnit(decimals or 0, "" if unit is None else unit.name)
    return found


async def feature_decimals(coordinator: Coordinator, features: Iterable[str]) -> dict[str, int]:
    """Return the decimals of the features that exist."""
    units = await feature_units(coordinator, features, with_names=False)
    return {code: unit.decimals for code, unit in units.items()}
