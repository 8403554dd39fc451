"""`POST /otlp/v1/metrics` and `/otlp/v1/traces`: each point counts for the metrics whose source names it, and other points are dropped."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import partial
from typing import Any, Final

import msgspec

from tallymark import AggType, InvalidRequestError, MetricSchema
from tallymark_api.documents import NewEvent
from tallymark_api.otlp.messages import JSON, METRICS, PROTOBUF, TRACES, Signal
from tallymark_api.otlp.points import Point, of_metrics, of_spans
from tallymark_api.problems import Problem, ProblemError, RefusedEvent, problem
from tallymark_api.routes import Answer, Call, Permit, Reading, Repeats, Route, Surroundings
from tallymark_api.storing import SENDERS, Reader, store
from tallymark_framing.turns import Turns
from tallymark_protocol.instants import rfc3339
from tallymark_protocol.zones import TIME_END_NS

_BYTES_MAX: Final = 8 * 1024 * 1024  # of an export, unpacked
_AT_ONCE: Final = 500  # events that are read in one step


def _media(call: Call) -> str:
    return PROTOBUF if "protobuf" in call.headers.get("Content-Type", "").lower() else JSON


async def _read(
    signal: Signal, points_of: Callable[[Any], Iterator[Point]], around: Surroundings, call: Call
) -> Reading:
    request = await asyncio.to_thread(signal.request, call.body, _media(call))
    # A point that no metric names is dropped, so no new metric may be missing here.
    await around.metrics.catch_up()
    reader, turns = Reader(around, call, ""), Turns()
    counting: dict[str, list[MetricSchema]] = {}
    seen: Counter[bytes] = Counter()
    given: list[tuple[int, NewEvent]] = []
    refused: list[RefusedEvent] = []
    for point in points_of(request):
        if point.type not in counting:
            counting[point.type] = await around.metrics.counting(point.type, is_caught_up=True)
        if counting[point.type]:
            # Points of metrics are alike where a collector has dropped attributes, and each counts. A span counts once.
            seen[point.identity] += signal is METRICS
            identifier = f"otlp {point.identity.hex()} {seen[point.identity]}"
            place = max(given[-1][0] + 1 if given else 0, refused[-1].index + 1 if refused else 0)
            for schema in counting[point.type]:
                try:
                    given += [(place, event) for event in _events(point, schema, identifier)]
                except InvalidRequestError as error:
                    refused.append(
                        RefusedEvent(
                            place, "invalid_argument", f"{point.type:.200}: {error.message}", schema.code
                        )
                    )
        if len(given) >= _AT_ONCE:
            await reader.add(given, refused)
            given, refused = [], []
        await turns.step()
    await reader.add(given, refused)
    return reader.reading(schema.code for schemas in counting.values() for schema in schemas)


def _events(point: Point, schema: MetricSchema, identifier: str) -> list[NewEvent]:
    """Return the event of a point for a metric; none where the point adds nothing. Raises InvalidRequestError."""
    source = schema.source
    assert source is not None, "the metric names the point's type"
    if point.fault:
        raise InvalidRequestError(point.fault)
    if not source.account or source.value is None:
        raise InvalidRequestError(
            f"the source of {schema.code!r} needs `account` and `value`, such as $.customer.id and $.value"
        )

    def at(path: str) -> Any:
        return point.fields.get(path.removeprefix("$."))

    account, value = at(source.account), at(source.value)
    if value is None or (isinstance(value, Decimal) and not value.is_finite()):
        raise InvalidRequestError(f"it has no number at {source.value}")
    if value == 0 and schema.agg_type is AggType.SUM:
        return []
    if type(account) not in {str, int}:
        raise InvalidRequestError(
            f"it has no attribute {source.account.removeprefix('$.')} with a text or a whole number, which names the account"
        )
    if not 0 < point.time_ns < TIME_END_NS:
        raise InvalidRequestError("it has no time")
    properties = {key: found for key, path in source.dimensions.items() if (found := at(path)) is not None}
    return [NewEvent(str(account), schema.code, value, rfc3339(point.time_ns), identifier, properties)]


async def _store(signal: Signal, path: str, around: Surroundings, call: Call) -> Answer:
    """Store the events. Exporters pass over a partial success in silence, so an export of which nothing counts gets an error."""
    media = _media(call)
    try:
        await store(around, call)
    except ProblemError as error:
        found: Problem = error.problem
        if not isinstance(found.events, list):
            raise
        rejected = len({event.index for event in found.events})
        reason = found.events[0].detail + (
            f"; {rejected - 1} more points are refused" if rejected > 1 else ""
        )
        if not found.stored:
            raise problem(400, "events_refused", reason) from None
        if around.refused is not None:
            around.refused.note(around.now_ns(), path, msgspec.structs.replace(found, detail=reason))
        return Answer(200, signal.answer(media, rejected, reason), media)
    return Answer(200, signal.answer(media), media)


ROUTES: Final = [
    Route(
        "POST",
        path,
        "Store the usage in an export of OpenTelemetry",
        partial(_store, signal, path),
        {200: bytes},
        Permit(SENDERS, reads=partial(_read, signal, points_of)),
        body=bytes,
        bytes_max=_BYTES_MAX,
        takes_bytes=True,
        finishes=True,
        repeats=Repeats.BY_IDS,
    )
    for path, signal, points_of in (
        ("/otlp/v1/metrics", METRICS, of_metrics),
        ("/otlp/v1/traces", TRACES, of_spans),
    )
]
