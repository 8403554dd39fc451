"""Brings a bucket's last erasures and revocations into a restored folder that begins a new history there.

The old server may have run on after `tallymark cluster restore`. Only the folder's claim ends its history.
"""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_node.backup.continuous import states
from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.moments import Moment
from tallymark_node.backup.revocations import with_revocations
from tallymark_node.backup.selection import backup_after
from tallymark_runtime.catalogs.erasures import ERASURES
from tallymark_runtime.cluster.records import CLUSTER
from tallymark_runtime.coordinator import Coordinator, Put


async def take_revocations(
    chain: Chain, claim: Moment, coordinator: Coordinator, secrets: Sequence[str]
) -> list[str]:
    """Change the coordinator of a folder that isn't served yet, and return sentences for the operator.

    A repeat changes nothing. Raises OSError, TallymarkError.
    """
    if await chain.request(backup_after, chain.target, claim):
        return []  # the increments are older than the backups that the restore has read
    later = await states.later_state(chain, claim, secrets)
    stored = {item.key: item for item in (await coordinator.range(b"")).items}
    items, notes = with_revocations(list(stored.values()), later, stored[CLUSTER].create_revision)
    for key in sorted(stored.keys() - {item.key for item in items}, reverse=True):
        await coordinator.delete(key)
    # An erasure's own record comes last, so that a repeat after a crash finds the erasure unfinished.
    for item in sorted(items, key=lambda item: item.key.startswith(ERASURES)):
        if item.key not in stored or stored[item.key].value != item.value:
            await coordinator.txn([], [Put(item.key, item.value)])
    if later.problem:
        notes.append(f"warning: some later erasures and revocations may be missing: {later.problem}")
    return notes
