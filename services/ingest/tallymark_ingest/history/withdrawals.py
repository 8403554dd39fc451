"""Withdraws events whose take was reported as refused: routes them to their leader, which voids them."""

from __future__ import annotations

from typing import Final

from tallymark_ingest.history.loads import LoadAdmin
from tallymark_ingest.ingestion.split import partitions_of, sizes_of, split
from tallymark_ingest.leaders import Leaders
from tallymark_protocol.chunks.payload import OK, explain
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    StoreWithdraw,
    StoreWithdrawOne,
    TakeWithdraw,
    TakeWithdrawOne,
    Withdrawn,
)

_ATTEMPTS_MAX: Final = 4  # at events some of whose metrics can't have voided events yet


async def withdraw(call: TakeWithdraw, leaders: Leaders, loads: LoadAdmin) -> Withdrawn:
    """Void the stored events of a chunk. `loads` creates a metric's part for voided events if needed.

    Raises:
        TallymarkError: the events can't be voided, or can't be voided yet.
    """
    question = _for_leader(call, leaders.partition_count)
    for _ in range(_ATTEMPTS_MAX):
        done = await leaders.ask(question.partition, question, Withdrawn)
        if not done.voids:
            return done
        for code in done.voids:
            await loads.open_voids(code)
        await leaders.commit_metrics(loads.revision)
    raise UnavailableError("the metrics of these events keep changing: call again")


def _for_leader(call: TakeWithdraw, partition_count: int) -> StoreWithdraw:
    """Return the call for the leader that has the events. Raises TallymarkError."""
    sizes_of(call.chunk)
    found = split([call.chunk], partition_count)
    if found.status != [OK]:
        raise explain(found.status[0], "chunk")
    payloads = {one.partition: bytes(one.data) for one in found.payloads}
    if isinstance(call, TakeWithdrawOne):
        # After a move, the chunk's accounts lie in several partitions.
        partitions = partitions_of(found.part, found.firsts, 0).tolist()
        if not 0 <= call.position < len(partitions):
            raise InvalidRequestError(f"the chunk has no event at position {call.position}")
        partition = partitions[call.position]
        return StoreWithdrawOne(partition, payloads[partition], partitions[: call.position].count(partition))
    if len(payloads) != 1:
        raise InvalidRequestError("a call can withdraw the events of only one account")
    return StoreWithdraw(*payloads.popitem())
