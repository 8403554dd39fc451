"""Sends queries to Stripe, and interprets responses other than 200."""

from __future__ import annotations

from typing import Final

from tallymark_alerts.senders.ports import Outlet
from tallymark_protocol.periods.instants import SECOND_NS

REFUSED_NS: Final = 3_600 * SECOND_NS  # for which Stripe isn't asked again once it has refused to answer
OVERLAP_NS: Final = 600 * SECOND_NS  # which is asked for again: a list may lack the last events
_REFUSALS: Final = frozenset({401, 403, 404, 405, 501})


class UntoldError(Exception):
    """Stripe doesn't answer a query. `wait_ns` says for how long it needn't be asked again."""

    def __init__(self, error: str, *, wait_ns: int = 0) -> None:
        super().__init__(error)
        self.wait_ns = wait_ns


def wait_ns_of(error: Exception) -> int:
    """Return for how long Stripe needn't be asked again; 0 after an answer that nobody understands."""
    return error.wait_ns if isinstance(error, UntoldError) else 0


async def ask(outlet: Outlet, path: str) -> bytes:
    """Return the answer to a question. Raises UntoldError."""
    reply = await outlet.ask(path)
    if reply.status != 200:
        raise UntoldError(reply.error, wait_ns=REFUSED_NS if reply.status in _REFUSALS else 0)
    return reply.body
