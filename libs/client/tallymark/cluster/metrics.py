"""`client.metrics`: creating, reading, updating and deleting metric schemas."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from tallymark.answers.failures import unknown_metric
from tallymark.cluster.conditional_updates import Ask, change, delete
from tallymark.connections.gateways import details_repeated
from tallymark.reading.queries import AsyncQueryCalls
from tallymark_protocol.definitions import metrics as rules
from tallymark_protocol.errors import AlreadyExistsError, InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    Found,
    MetricCreate,
    MetricDelete,
    MetricInfo,
    MetricList,
    MetricsResult,
    MetricUpdate,
)
from tallymark_protocol.model import AggType, EventSource, MetricSchema
from tallymark_protocol.periods.zones import ZoneTable

_LIST: Final = MetricList(aggregations=len(AggType))


class AsyncMetrics:
    """Metric definitions: `client.metrics`.

    Every call takes `timeout`, in seconds. It raises `UnavailableError` or `BackpressureError` if the service
    doesn't respond in time (call again), and `InvalidRequestError` if the request can never succeed.
    """

    def __init__(self, client: AsyncQueryCalls) -> None:
        self._client = client
        self._call = client._call

    async def create(self, schema: MetricSchema, *, timeout: float | None = None) -> MetricSchema:
        """Create a metric and return its stored schema. Events for the metric are accepted from then on.

        Raises:
            AlreadyExistsError: the code is in use. If the error's `identical` is True, the existing schema
                equals this one.
            InvalidRequestError: the schema is invalid.
        """
        _check_schema(schema)
        try:
            result = await self._call(MetricCreate(schema), MetricsResult, timeout)
        except AlreadyExistsError as error:
            if error.identical and details_repeated(error):
                return schema  # an earlier try of this call created the metric, but its answer was lost
            raise
        return _single(result, schema)

    async def update(self, schema: MetricSchema, *, timeout: float | None = None) -> MetricSchema:
        """Replace a metric's schema, and return the stored schema.

        An update can add or retire thresholds, add values to a dimension, or change the name and the
        description. To change part of the schema without overwriting concurrent changes, use `edit`. An
        update that arrives after its caller timed out never overwrites a newer update.

        Raises:
            NotFoundError: no metric has this code.
            InvalidRequestError: the schema has a change that isn't allowed.
        """
        _check_schema(schema)

        async def attempt(ask: Ask) -> MetricSchema:
            info = await _info(ask, schema.code)
            return _single(await ask(MetricUpdate(schema, _found(info)), MetricsResult), schema)

        return await change(self._client, attempt, timeout)

    async def edit(
        self, code: str, edited: Callable[[MetricSchema], MetricSchema], *, timeout: float | None = None
    ) -> MetricSchema:
        """Update a metric with the function `edited`, which maps the current schema to the new one.

        Return the stored schema. If the metric changes concurrently, the function is called again with the
        newer schema. It runs on the client's event loop, which for a `Client` is on a background thread.

        Raises:
            NotFoundError: no metric has this code.
            InvalidRequestError: the change isn't allowed.
        """

        async def attempt(ask: Ask) -> MetricSchema:
            info = await _info(ask, code)
            if info is None:
                raise unknown_metric(code)
            schema = edited(info.schema)
            _check_schema(schema)
            if schema == info.schema:
                return schema
            return _single(await ask(MetricUpdate(schema, _found(info)), MetricsResult), schema)

        return await change(self._client, attempt, timeout)

    async def get(self, code: str, *, timeout: float | None = None) -> MetricSchema:
        """Return a metric's schema.

        Raises:
            NotFoundError: no metric has this code.
        """
        for schema in await self.list(timeout=timeout):
            if schema.code == code:
                return schema
        raise unknown_metric(code)

    async def list(self, *, timeout: float | None = None) -> list[MetricSchema]:
        """Return the schemas of all metrics, sorted by code."""
        result = await self._call(_LIST, MetricsResult, timeout)
        return sorted((info.schema for info in result.metrics), key=lambda schema: schema.code)

    async def zones(self, codes: Iterable[str], *, timeout: float | None = None) -> dict[str, ZoneTable]:
        """Return, by metric code, the table of UTC offsets that the metric's days and billing periods follow.

        A table can differ from this machine's time zone data. Its `offset_at(seconds)` returns how many
        seconds the metric's local time is ahead of UTC at that Unix time. Unknown codes are omitted, and an
        older server returns no tables.
        """
        wanted = list(codes)
        result = await self._call(MetricList(wanted, aggregations=len(AggType)), MetricsResult, timeout)
        return {info.schema.code: info.zone for info in result.metrics if info.zone is not None}

    async def delete(self, code: str, *, timeout: float | None = None) -> None:
        """Delete a metric. New events for it are rejected; stored events remain under the deleted metric.

        Raises:
            NotFoundError: no metric has this code.
        """

        async def attempt(ask: Ask) -> None:
            await delete(ask, MetricDelete(code, _found(await _info(ask, code))), MetricsResult)

        await change(self._client, attempt, timeout)


class Backfilled(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `backfill`: the earlier events that a derived metric received from its source metric."""

    load: str  # the name of the load that contains the events
    events: int  # the number of events
    accounts: int  # the number of accounts that they belong to


async def _info(ask: Ask, code: str) -> MetricInfo | None:
    result: MetricsResult = await ask(_LIST, MetricsResult)
    return next((info for info in result.metrics if info.schema.code == code), None)


def _found(info: MetricInfo | None) -> Found:
    return Found() if info is None else Found(info.uid, info.version)


def _check_schema(schema: MetricSchema) -> None:
    if not isinstance(schema, MetricSchema):
        raise InvalidRequestError(f"a metric is created from a MetricSchema, not {type(schema).__name__}")
    # A schema that can't be encoded is refused here; the server checks the time zone, with its own data.
    rules.validate(schema, check_zone=False)


def _single(result: MetricsResult, sent: MetricSchema) -> MetricSchema:
    if not result.metrics:
        return sent
    made = result.metrics[0].schema
    for field in ("decimals", "source", "name"):
        # An empty source stands for none.
        if getattr(sent, field) not in (None, "", EventSource()) and getattr(made, field) in (None, ""):
            raise UnavailableError(
                f"the server's release doesn't know a metric's {field}: the metric was stored without it",
                retriable=False,
            )
    for field in ("account", "where"):
        if sent.source and made.source and getattr(sent.source, field) != getattr(made.source, field):
            raise UnavailableError(
                f"the server's release doesn't know a source's {field}: the metric was stored without it",
                retriable=False,
            )
    if sent.has_retired_thresholds and not made.has_retired_thresholds:
        raise UnavailableError(
            "the server's release can't retire thresholds: they stay active", retriable=False
        )
    return made
