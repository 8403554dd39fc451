"""Withdraws events whose take was reported as refused: routes them to their leader, which voids them."""

from __future__ import annotations

from typing import Final

from tallymark_ingest.history.loads import LoadAdmin
from tallymark_ingest.ingestion.split import sizes_of, split
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.chunks.payload import OK, explain
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import StoreWithdraw, TakeWithdraw, Withdrawn

_ATTEMPTS_MAX: Final = 4  # at events some of whose metrics can't have voided events yet


async def withdraw(call: TakeWithdraw, leaders: Leaders, loads: LoadAdmin) -> Withdrawn:
    """Void the stored events of a chunk. `loads` lets a metric have voided events.

    Raises:
        TallymarkError: why the events aren't taken back yet, or can't be.
    """
    sizes_of(call.chunk)
    found = split([call.chunk], leaders.partition_count)
    if found.status != [OK]:
        raise explain(found.status[0], "chunk")
    if len(found.payloads) != 1:
        raise InvalidRequestError("a call can withdraw the events of only one account")
    (payload,) = found.payloads
    for _ in range(_ATTEMPTS_MAX):
        done = await leaders.ask(
            payload.partition, StoreWithdraw(payload.partition, bytes(payload.data)), Withdrawn
        )
        if not done.voids:
            return done
        for code in done.voids:
            await loads.open_voids(code)
        await leaders.commit_metrics(loads.revision)
    raise UnavailableError("the metrics of these events keep changing: call again")
