"""Makes the answers to closings, settlements, erasures and revocations wait for the continuous backup.

Callers act on these answers: they make an invoice, or tell a customer that the data is gone. A restore that
lacks such a change would contradict the answer. The change is in force whether or not the bucket gets it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from typing import Final

import msgspec

from tallymark_protocol.errors import NotFoundError
from tallymark_protocol.messages import (
    AccountErase,
    AccountForget,
    Call,
    CloseRequest,
    KeyRenewTokens,
    KeyRevoke,
    Message,
    OperationStatus,
    OperationSubmit,
    SettleRequest,
)
from tallymark_runtime.cluster.backup_port import BackupPort
from tallymark_runtime.server.frame_server import call_deadline

_log = logging.getLogger(__name__)

WAIT_S_MAX: Final = 5.0


def waits_for_backup(call: Call) -> bool:
    """Return whether a call's answer waits for the backup. Such an answer has the field `lacks_backup`."""
    if isinstance(call, OperationSubmit):
        return isinstance(call.request, CloseRequest | SettleRequest)
    return isinstance(call, AccountErase | AccountForget | KeyRevoke | KeyRenewTokens)


async def backed_up(backup: BackupPort, call: Call, answering: Awaitable[Message | None]) -> Message | None:
    """Return a call's answer once the bucket has its change. If the wait times out, set `lacks_backup`."""
    try:
        answer = await answering
    except NotFoundError as error:
        # An earlier attempt, whose answer was lost, may have revoked the key.
        if isinstance(call, KeyRevoke) and not await _wait_copied(backup):
            raise NotFoundError(error.message, details={"lacks_backup": True}) from None
        raise
    is_running = isinstance(answer, OperationStatus) and not answer.entry.finished_ns
    if answer is None or is_running or await _wait_copied(backup):
        return answer
    kind = (call.request if isinstance(call, OperationSubmit) else call).__struct_config__.tag
    _log.warning("a change of the kind %s is in force, but the bucket of backup_url lacks it so far", kind)
    return msgspec.structs.replace(answer, lacks_backup=True)


async def _wait_copied(backup: BackupPort) -> bool:
    left_s = call_deadline() - asyncio.get_running_loop().time()
    return await backup.wait_copied(min(WAIT_S_MAX, left_s / 2))
