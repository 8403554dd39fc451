"""The features of a cluster: what customers may use. `client.features`."""

from __future__ import annotations

from tallymark.answers.failures import unknown_feature
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.connections.calls import AsyncCalls
from tallymark.connections.gateways import details_repeated
from tallymark_protocol.definitions.features import check_feature
from tallymark_protocol.errors import AlreadyExistsError
from tallymark_protocol.messages import (
    FeatureCreate,
    FeatureDelete,
    FeatureList,
    FeaturesResult,
    FeatureUpdate,
    Found,
)
from tallymark_protocol.model import Feature


class AsyncFeatures:
    """The features of a cluster: `client.features`.

    Every call takes `timeout`, in seconds, and raises `UnavailableError` if the service couldn't answer within it, or if some
    node of the cluster runs a release that doesn't know features.
    """

    def __init__(self, client: AsyncCalls) -> None:
        self._client = client
        self._call = client._call

    async def create(self, feature: Feature, *, timeout: float | None = None) -> Feature:
        """Create a feature. Events of its metrics use it up from then on.

        Raises:
            AlreadyExistsError: the code is taken. If `identical` is set, by this very feature, and nothing is left to do.
            NotFoundError: one of its metrics doesn't exist.
            InvalidRequestError: the feature breaks a rule.
        """
        check_feature(feature)
        try:
            return _single(await self._call(FeatureCreate(feature), FeaturesResult, timeout))
        except AlreadyExistsError as error:
            if error.identical and details_repeated(error):
                return feature  # an earlier try of this call created the feature, but its answer was lost
            raise

    async def update(self, feature: Feature, *, timeout: float | None = None) -> Feature:
        """Change which metrics draw on a feature, their rates, the default allowance, the alerts or the description.

        A call that its caller has given up undoes no later one.

        Raises:
            NotFoundError: no feature has this code, or one of the metrics doesn't exist.
            InvalidRequestError: the feature breaks a rule.
        """
        check_feature(feature)

        async def attempt(ask: Ask) -> Feature:
            found = await _found(ask, feature.code)
            return _single(
                await ask(FeatureUpdate(feature, found, knows_prices=True, knows_books=True), FeaturesResult)
            )

        return await change(self._client, attempt, timeout)

    async def get(self, code: str, *, timeout: float | None = None) -> Feature:
        """Return a feature. Raises NotFoundError."""
        for feature in await self.list(timeout=timeout):
            if feature.code == code:
                return feature
        raise unknown_feature(code)

    async def list(self, *, timeout: float | None = None) -> list[Feature]:
        """Return all features, by code."""
        found: FeaturesResult = await self._call(
            FeatureList(knows_prices=True, knows_books=True), FeaturesResult, timeout
        )
        return sorted(found.features, key=lambda feature: feature.code)

    async def delete(self, code: str, *, timeout: float | None = None) -> None:
        """Delete a feature, with its grants, its overage and its accounts' months. Raises NotFoundError."""

        async def attempt(ask: Ask) -> None:
            await delete(
                ask,
                FeatureDelete(code, await _found(ask, code), knows_prices=True, knows_books=True),
                FeaturesResult,
            )

        await change(self._client, attempt, timeout)


async def _found(ask: Ask, code: str) -> Found | None:
    """Return which version a feature has; None where the server's release doesn't say so."""
    result: FeaturesResult = await ask(FeatureList(knows_prices=True, knows_books=True), FeaturesResult)
    if result.features and not result.found:
        return None
    return result.found.get(code, Found())


def _single(result: FeaturesResult) -> Feature:
    return result.features[0]
