"""`client.features`: creating, reading, updating and deleting feature definitions."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any, Final

from tallymark.answers.backdating import Backdating, backdating_of
from tallymark.answers.failures import unknown_feature
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.cluster.operations import AsyncOperations
from tallymark.connections.amounts import (
    scaled_feature,
)
from tallymark.connections.calls import AsyncCalls
from tallymark.connections.gateways import details_repeated
from tallymark_protocol.amounts import with_decimals
from tallymark_protocol.definitions.features import check_feature
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError
from tallymark_protocol.messages import (
    BackdateRequest,
    BackdatingResult,
    FeatureCreate,
    FeatureDelete,
    FeatureList,
    FeaturesResult,
    FeatureUpdate,
    Found,
)
from tallymark_protocol.model import Feature
from tallymark_protocol.periods.instants import Instant, instant_of_argument
from tallymark_protocol.wire.codec import decode

_log = logging.getLogger("tallymark")

# What this release can read of a feature.
_KNOWS: Final[dict[str, Any]] = dict.fromkeys(
    ("knows_prices", "knows_books", "knows_caps", "knows_units"), True
)


class AsyncFeatures:
    """Feature definitions: `client.features`.

    Every call takes `timeout`, in seconds. It raises `UnavailableError` if the service doesn't respond in
    time, or if a node of the cluster runs a release without support for features.
    """

    def __init__(self, client: AsyncCalls, operations: AsyncOperations) -> None:
        self._operations = operations
        self._client = client
        self._call = client._call

    async def create(self, feature: Feature, *, timeout: float | None = None) -> Feature:
        """Create a feature and return it. From then on, events of its metrics draw on it.

        Raises:
            AlreadyExistsError: the code is in use. If the error's `identical` is True, the existing feature
                equals this one.
            NotFoundError: one of the feature's metrics doesn't exist.
            InvalidRequestError: the definition is invalid.
        """
        feature, timeout = await scaled_feature(self._client, feature, timeout)
        check_feature(feature)
        try:
            return _single(await self._call(FeatureCreate(feature), FeaturesResult, timeout))
        except AlreadyExistsError as error:
            if error.identical and details_repeated(error):  # the answer to an earlier try was lost
                return await self.get(feature.code, timeout=timeout)
            raise

    async def update(
        self,
        feature: Feature,
        *,
        since: Instant | None = None,
        only: Iterable[str] | None = None,
        timeout: float | None = None,
    ) -> Feature:
        """Replace a feature's definition, and return the stored feature.

        Everything can change but the code, the time zone and the decimals of the amounts.
        An update that arrives after its caller timed out never overwrites a newer update.

        New rates apply to later events. With `since`, lower rates apply from that time on: see `backdate`,
        which explains `only` and has a preview. A higher rate is never dated back, and the client logs a
        warning about it.

        Raises:
            NotFoundError: no feature has this code, or one of the metrics doesn't exist.
            InvalidRequestError: the definition is invalid.
        """
        feature, timeout = await scaled_feature(self._client, feature, timeout)
        check_feature(feature)
        if since is None and only is not None:
            raise InvalidRequestError("`only` chooses the rates to date back, so it requires `since`")
        if since is not None:
            if raised := (await self.backdate(feature, since, only=only, timeout=timeout)).raised:
                _log.warning("higher rates of %s aren't dated back", ", ".join(raised))
            return await self.get(feature.code, timeout=timeout)

        async def attempt(ask: Ask) -> Feature:
            found = await _found(ask, feature.code)
            return _single(await ask(FeatureUpdate(feature, found, **_KNOWS), FeaturesResult))

        return await change(self._client, attempt, timeout)

    async def backdate(
        self,
        feature: Feature,
        since: Instant,
        *,
        only: Iterable[str] | None = None,
        preview: bool = False,
        timeout: float | None = None,
    ) -> Backdating:
        """Replace a feature's definition, date its lower rates back, and return what that changes.

        Each event from `since` on costs the lower of its rate so far and its new rate. Balances are
        recounted, and closed bills get adjustments. This can't be undone, and a repeat changes nothing.

        Args:
            feature: the new definition, or the stored one if its rates are right already.
            since: the event time from which the lower rates apply.
            only: the rates to date back: values of a dimension, `"otherwise"`, or one metric's rate, such as
                `"tokens:small"` or the flat `"clips:all"`. A model's name includes its variants.
            preview: only return what would change.
            timeout: in seconds without progress. The server then finishes the operation by itself.

        Raises:
            NotFoundError: no feature has this code, or one of the metrics doesn't exist.
            InvalidRequestError: the definition is invalid, or `since` is in the future or too early. If it is
                too early, `details["earliest_ns"]` has the earliest possible time. Also if a name in `only`
                matches no rate, or if a call without `only` changes rates and would date back others too.
        """
        feature, timeout = await scaled_feature(self._client, feature, timeout)
        check_feature(feature)
        since_ns = instant_of_argument(since)
        found = await _found(lambda call, kind: self._call(call, kind, timeout), feature.code)
        request = BackdateRequest(feature, found or Found(), since_ns, bool(preview), _rate_names(only))
        status = await self._operations._run(request, timeout)
        return backdating_of(request, decode(BackdatingResult, status.result))

    async def get(self, code: str, *, timeout: float | None = None) -> Feature:
        """Return a feature's definition.

        Raises:
            NotFoundError: no feature has this code.
        """
        for feature in await self.list(timeout=timeout):
            if feature.code == code:
                return feature
        raise unknown_feature(code)

    async def list(self, *, timeout: float | None = None) -> list[Feature]:
        """Return all features, sorted by code."""
        found = await self._call(FeatureList(**_KNOWS), FeaturesResult, timeout)
        return sorted(_features_of(found), key=lambda feature: feature.code)

    async def delete(self, code: str, *, timeout: float | None = None) -> None:
        """Delete a feature, together with its grants and its accounts' monthly usage and overage.

        Raises:
            NotFoundError: no feature has this code.
        """

        async def attempt(ask: Ask) -> None:
            await delete(ask, FeatureDelete(code, await _found(ask, code), **_KNOWS), FeaturesResult)

        await change(self._client, attempt, timeout)


async def _found(ask: Ask, code: str) -> Found | None:
    """Return which version a feature has; None where the server's release doesn't say so."""
    result: FeaturesResult = await ask(FeatureList(**_KNOWS), FeaturesResult)
    if result.features and not result.found:
        return None
    return result.found.get(code, Found())


def _rate_names(only: Iterable[str] | None) -> list[str] | None:
    if only is None:
        return None
    names = list(only) if isinstance(only, Iterable) and not isinstance(only, str) else [only]
    if not all(isinstance(name, str) for name in names):
        raise InvalidRequestError(f"`only` must be a list of strings, not {only!r:.80}")
    return names


def _single(result: FeaturesResult) -> Feature:
    return _features_of(result)[0]


def _features_of(result: FeaturesResult) -> list[Feature]:
    for feature in result.features:
        with_decimals(feature, result.decimals.get(feature.code))
        with_decimals(feature.draws, 0 if feature.unit is None else feature.unit.decimals)
    return result.features
