"""Lists the accounts that have month records, without blocking the event loop."""

from __future__ import annotations

from itertools import islice
from typing import Final

from tallymark_framing.turns import Turns
from tallymark_store.engine.ports import Offload
from tallymark_store.fold.month_records import MonthRecords, RecordKind

_ACCOUNTS_PER_STEP: Final = 200


async def accounts_with_records(
    records: MonthRecords, offload: Offload, kind: RecordKind, month: int, *, after: int, count: int
) -> list[int]:
    """Return the first `count` accounts above `after` that have month records of a kind and a month.

    Also loads the records of these accounts into memory.
    """
    await records.load(offload, kind, [month], after + 1, count=count)
    found: list[int] = []
    turns = Turns()
    while wanted := min(count - len(found), _ACCOUNTS_PER_STEP):
        # Each step begins a new scan, because a checkpoint may have replaced the files.
        some = [account for account, _ in islice(records.scan(kind, month, after), wanted)]
        found += some
        if len(some) < wanted:
            break
        after = some[-1]
        await turns.step()
    return found
