"""Stores gauge readings for `time_sum` and `time_average` metrics.

A reading is an absolute level, not a change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final, NamedTuple

from tallymark import AsyncClient, InvalidRequestError, MetricSchema
from tallymark_api import limits
from tallymark_api.otlp.points import Point
from tallymark_api.requests.route import Need
from tallymark_documents import values
from tallymark_documents.problems import RefusedEvent, problem, refused_event
from tallymark_documents.usage import NewEvent
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_protocol.permissions import Right
from tallymark_runtime.auth.delegation import with_right_to_read

_AT_ONCE: Final = 8  # amounts whose levels are being set
_AMBIGUOUS: Final = (
    "readings of one account differ in attributes that aren't dimensions, so each would replace the other's "
    "level: declare those attributes as dimensions, or report one reading for the account"
)


class _Amount(NamedTuple):
    """The subject of levels."""

    metric: str
    account: int | str
    properties: tuple[tuple[str, str], ...]


class _Readings(NamedTuple):
    kind: str  # the type of the points
    series: set[bytes]
    levels: dict[int, int]  # by time
    origins: set[bytes]
    values: set[int]

    @property
    def is_ambiguous(self) -> bool:
        """Whether the readings may be of several things. Replicas of a service may report the same level."""
        return len(self.series) > 1 or (len(self.origins) > 1 and len(self.values) > 1)


class Levels:
    """The levels of one export."""

    def __init__(self) -> None:
        self._amounts: dict[_Amount, _Readings] = {}
        self.count = 0

    def add(self, kind: str, schema: MetricSchema, event: NewEvent, point: Point) -> None:
        """Take a reading, as the event that its point makes.

        Raises:
            InvalidRequestError: the metric can't have this level.
            ProblemError: the export has too many readings.
        """
        dimensions = {one.key for one in schema.filters}
        properties = {
            key: values.property_of(key, one) for key, one in event.properties.items() if key in dimensions
        }
        amount = _Amount(schema.code, values.account(event.account), tuple(properties.items()))
        level = values.value_of(event.value, schema)
        assert isinstance(level, int), "a metric over time has numbers"
        readings = self._amounts.setdefault(amount, _Readings(kind, set(), {}, set(), set()))
        readings.series.add(point.series)
        readings.origins.add(point.origin.digest)
        readings.values.add(level)
        self.count += point.time_ns not in readings.levels
        readings.levels[point.time_ns] = level
        if self.count > limits.OTLP_LEVELS_MAX:
            raise problem(
                413,
                "too_large",
                f"the export has over {limits.OTLP_LEVELS_MAX} readings for metrics over time: export "
                "smaller batches",
            )

    def needs(self) -> list[Need]:
        """Return what setting the levels needs of the caller's key."""
        accounts, metrics = {one.account for one in self._amounts}, {one.metric for one in self._amounts}
        return [Need((Right.INGEST,), accounts, metrics)] if accounts else []

    async def store(self, client: AsyncClient) -> list[RefusedEvent]:
        """Set the levels, and return the refused ones. The call can be repeated.

        Raises:
            TallymarkError: the cluster can't answer; some levels may be set.
        """
        refused: list[RefusedEvent] = []
        waiting = iter(self._amounts.items())
        try:
            # A level is worked out from totals, and the exporter doesn't learn them.
            with with_right_to_read():
                async with asyncio.timeout(limits.CALL_SECONDS), asyncio.TaskGroup() as group:
                    for _ in range(min(_AT_ONCE, len(self._amounts))):
                        group.create_task(_set_each(client, waiting, refused))
        except* TallymarkError as errors:
            raise errors.exceptions[0] from None
        except* TimeoutError:
            raise UnavailableError("the levels could not be set in time: retry the export") from None
        return refused


async def _set_each(
    client: AsyncClient, waiting: Iterator[tuple[_Amount, _Readings]], refused: list[RefusedEvent]
) -> None:
    for amount, readings in waiting:
        for time_ns, level in sorted(readings.levels.items()):
            try:
                if readings.is_ambiguous:
                    raise InvalidRequestError(_AMBIGUOUS)
                await client.set_level(
                    amount.account,
                    amount.metric,
                    level,
                    timestamp=time_ns,
                    properties=dict(amount.properties),
                )
            except InvalidRequestError as error:
                detail = f"{readings.kind:.200}: {error.message}"
                refused.append(
                    refused_event(
                        len(refused), "invalid_argument", detail, amount.metric, amount.account, None
                    )
                )
