"""`POST /v1/clock/advance`: moves a test clock."""

from __future__ import annotations

import msgspec

from tallymark import internal
from tallymark.cluster.clock import advance_call
from tallymark_api import limits
from tallymark_api.requests.route import ADMINISTERING, Answer, ApiContext, Call, Routes
from tallymark_protocol.errors import ErrorCode, UnavailableError
from tallymark_protocol.messages import CallOrder
from tallymark_protocol.periods.instants import rfc3339, to_ns


class Advance(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A duration, or a time. Without either, the clock stays, and only the work that is due is done."""

    months: int = 0  # Calendar months in UTC. The other parts are added to them.
    days: float = 0
    hours: float = 0
    minutes: float = 0
    seconds: float = 0
    to: str | None = None  # RFC 3339, or a date for its start in UTC.


class ClockOut(msgspec.Struct, frozen=True):
    """The test clock."""

    now: str  # Its time: RFC 3339.


ROUTES = Routes()


@ROUTES.add(
    "POST",
    "/v1/clock/advance",
    {200: ClockOut},
    ADMINISTERING,
    body=Advance,
    may_lack_body=True,
    finishes=True,
)
async def advance(context: ApiContext, call: Call) -> Answer:
    """Move the test clock forward.

    Responds when everything that was due has happened. Only a server that was started with `tallymark dev
    --test-clock` has a test clock.
    """
    # All attempts at a request have one seed, and so move the clock once.
    order = CallOrder(int.from_bytes(call.seed[:7]) + 1) if call.seed else internal.next_order(context.client)
    try:
        now = await internal.advance_clock(
            context.client, advance_call(order, **msgspec.structs.asdict(call.document)), limits.CALL_SECONDS
        )
    except UnavailableError as error:
        if error.code != ErrorCode.TIMEOUT:
            raise
        raise UnavailableError(
            "the clock may still be moving: to wait for it, repeat the request with the same Idempotency-Key",
            code=ErrorCode.TIMEOUT,
        ) from error
    return Answer(200, ClockOut(rfc3339(to_ns(now))))
