"""`POST /api/v1/events`: ingests CloudEvents from OpenMeter's clients.

Lago's clients post their events to the same path.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from tallymark_api import limits
from tallymark_api.compat.lago.events import LagoRequest, is_of_lago
from tallymark_api.compat.lago.events import read as read_of_lago
from tallymark_api.compat.lago.events import store as store_of_lago
from tallymark_api.requests.event_bodies import LINES
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Reading, Repeats, Routes
from tallymark_api.routes.metering.events import SENDERS, store
from tallymark_api.routes.metering.events import read as read_events
from tallymark_documents.cloud_events import BATCH, ONE
from tallymark_documents.problems import ProblemError

_KNOWN: Final = LINES | {ONE, BATCH}
_REPEATED: Final = frozenset({"conflict"})


async def read(context: ApiContext, call: Call) -> Reading:
    """Read events of either product's clients."""
    if is_of_lago(call):
        return await read_of_lago(context, call)
    kind = call.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    headers = call.headers
    if kind not in _KNOWN and not headers.get("ce-specversion"):
        headers = {"Content-Type": BATCH}
    return await read_events(context, msgspec.structs.replace(call, headers=headers))


_SENDING: Final = Permit(SENDERS, reads=read)
_INGESTION: Final[dict[str, Any]] = {
    "body": bytes,
    "bytes_max": limits.BODY_BYTES_MAX,
    "values_max": limits.BODY_VALUES_MAX,
    "takes_bytes": True,
    "finishes": True,
    "repeats": Repeats.BY_IDS,
}
ROUTES = Routes()


@ROUTES.add("POST", "/api/v1/events", {204: None}, _SENDING, **_INGESTION)
async def ingest(context: ApiContext, call: Call) -> Answer:
    """Store events. A repeat is no error, whatever its content: OpenMeter drops it."""
    if isinstance(call.document, LagoRequest):
        return await store_of_lago(context, call)
    try:
        await store(context, call)
    except ProblemError as error:
        refused = error.problem.events
        if not isinstance(refused, list) or not {event.code for event in refused} <= _REPEATED:
            raise
    return Answer(204)


@ROUTES.add("POST", "/api/v3/openmeter/events", {202: None}, _SENDING, **_INGESTION)
async def ingest_v3(context: ApiContext, call: Call) -> Answer:
    """Store events, as the API's third version answers."""
    await ingest(context, call)
    return Answer(202)
