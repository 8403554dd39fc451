"""A gateway's one-second cache of features and metrics, for the calls that come with every request."""

from __future__ import annotations

import asyncio
from typing import Final

from tallymark_ingest.definitions.features import WHOLE_FEATURES, FeatureAdmin
from tallymark_ingest.definitions.metrics import MetricsAdmin
from tallymark_protocol.model import Draw, Feature, MetricSchema

_KNOWN_S: Final = 1.0  # for which definitions are believed that another gateway may have changed


class KnownFeatures:
    """A cache of definitions.

    Attributes:
        features: by code.
        metrics: by code.
        draws: for each metric's code, the code of the feature that it draws on, and the draw.
    """

    def __init__(self, metrics: MetricsAdmin, features: FeatureAdmin) -> None:
        self._metrics_admin = metrics
        self._feature_admin = features
        self.features: dict[str, Feature] = {}
        self.metrics: dict[str, MetricSchema] = {}
        self.draws: dict[str, tuple[str, Draw]] = {}
        self._known_until = 0.0  # when the cache expires, on the loop's clock
        self._known_revision = 0  # `FeatureAdmin.revision` when the definitions were last read

    @property
    def is_fresh(self) -> bool:
        """Whether the definitions may be believed."""
        now = asyncio.get_running_loop().time()
        return now < self._known_until and self._feature_admin.revision == self._known_revision

    async def read(self) -> None:
        """Read the definitions. Raises UnavailableError."""
        now, revision = asyncio.get_running_loop().time(), self._feature_admin.revision
        features = (await self._feature_admin.listed(WHOLE_FEATURES)).features
        self.metrics = {one.schema.code: one.schema for one in await self._metrics_admin.list()}
        self.features = {feature.code: feature for feature in features}
        self.draws = {draw.metric: (feature.code, draw) for feature in features for draw in feature.draws}
        self._known_until, self._known_revision = now + _KNOWN_S, revision
