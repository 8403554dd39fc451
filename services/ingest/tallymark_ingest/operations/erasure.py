"""The steps of an erasure: retry the gateway's part, and wait for stores and alerts instances."""

from __future__ import annotations

from tallymark_ingest.operations.run import STEP_S, Outcome, Run
from tallymark_protocol.errors import UnavailableError
from tallymark_protocol.messages import EraseRequest


async def erase(run: Run, request: EraseRequest) -> Outcome:
    """Have the account's leader log the erasure, clear the keys, and end once nothing is left."""
    accounts = run.client.accounts
    if run.saved(bool):
        found = await accounts.erasure(request.account_id, timeout=STEP_S)
    else:
        found = await accounts.erase(request.account_id, timeout=STEP_S)
        run.note(True)
    if not found.is_finished:
        raise UnavailableError("; ".join(found.left))
    return Outcome()
