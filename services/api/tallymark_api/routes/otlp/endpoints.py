"""`POST /otlp/v1/metrics` and `/otlp/v1/traces`: receive exports.

Each point counts for the metrics whose source matches it.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from tallymark_api import limits
from tallymark_api.otlp.messages import JSON, METRICS, PREFIX, TRACES, Signal, media_of
from tallymark_api.otlp.points import counted
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Reading, Repeats, Route
from tallymark_api.routes.metering.events import SENDERS, store_events
from tallymark_api.routes.otlp.usage import Usage, UsageReader, warning_of_repeats
from tallymark_documents.problems import problem
from tallymark_framing.turns import in_steps


async def _read(signal: Signal, context: ApiContext, call: Call) -> Reading:
    # A point that no metric names doesn't count, so no new metric may be missing here.
    await context.metrics.catch_up()
    media = media_of(call.headers)
    if media == JSON and len(call.body) > limits.LONG_BYTES:
        async with context.otlp.decoding:
            request = await asyncio.to_thread(signal.request, call.body, media)
    else:
        request = signal.request(call.body, media)
    await in_steps(counted(request, is_metrics=signal is METRICS))
    reader = UsageReader(context, call)
    return await (reader.of_metrics(request) if signal is METRICS else reader.of_spans(request))


async def _store(signal: Signal, context: ApiContext, call: Call) -> Answer:
    """Store the usage.

    Exporters pass over a partial success in silence, so an export of which nothing counts gets an error.
    """
    usage: Usage = call.document
    context.otlp.children.merge(
        usage.children
    )  # the key covers them; their parent may come while they are stored
    stored, duplicates, refused = await store_events(context, call, usage.events)
    refused_levels = await usage.levels.store(context.client)
    if refused_levels and context.refused is not None:
        context.refused.note_events(context.now_ns(), call.route, refused_levels)
    reason = (warning_of_repeats(usage) if duplicates and not call.repeat_key else "") or usage.warning
    context.otlp.notes.merge(usage.notes, context.now_ns())
    rejected = len({event.index for event in refused}) + len(refused_levels)
    if rejected:
        reason = min(refused, key=lambda event: event.index).detail if refused else refused_levels[0].detail
        reason += f"; {rejected - 1} more points are refused" if rejected > 1 else ""
        if not stored + duplicates + usage.levels.count - len(refused_levels):
            raise problem(400, "events_refused", reason)
    media = media_of(call.headers)
    return Answer(200, signal.answer(media, rejected, reason), media)


ROUTES: Final = [
    Route(
        "POST",
        path,
        "Store the usage in an OpenTelemetry export",
        partial(_store, signal),
        {200: bytes},
        Permit(SENDERS, reads=partial(_read, signal)),
        body=bytes,
        bytes_max=limits.OTLP_BYTES_MAX,
        values_max=limits.OTLP_VALUES_MAX,
        values_in=signal.values_in,
        takes_bytes=True,
        finishes=True,
        repeats=Repeats.BY_IDS,
    )
    for path, signal in ((f"{PREFIX}v1/metrics", METRICS), (f"{PREFIX}v1/traces", TRACES))
]
