"""Resolves the account names in alerts that were raised before a move.

Such an alert stays in the heir of its partition (the successor with the same number), so that alert positions
remain valid. The account's name moves with the account, so that forgetting the name or erasing the account
finds it.
"""

from __future__ import annotations

from collections import defaultdict

import msgspec

from tallymark_protocol.messages import AccountsResult, AlertsResult, StoreAlerts, StoreNameList
from tallymark_protocol.values.account_names import NAMED_MIN
from tallymark_protocol.values.partitions import Partitioning
from tallymark_runtime.stores.requests import Asking


async def read_alerts(
    asking: Asking, partitioning: Partitioning, call: StoreAlerts, *, deadline: float | None = None
) -> AlertsResult:
    """Read a page of a partition's alerts, with the names of all their accounts. Raises as `Asking.ask`."""
    page = await asking.ask(call.partition, call, AlertsResult, deadline=deadline)
    moved: defaultdict[int, set[int]] = defaultdict(set)  # accounts by their homes
    for alert in page.alerts if partitioning.moves else ():
        if (
            alert.account_id >= NAMED_MIN
            and (partition := partitioning.partition_of(alert.account_id)) != call.partition
        ):
            moved[partition].add(alert.account_id)
    names: dict[int, str] = {}
    for partition, accounts in moved.items():
        question = StoreNameList(partition, numbers=sorted(accounts))
        found = await asking.ask(partition, question, AccountsResult, deadline=deadline)
        names |= {one.account_id: one.account for one in found.accounts}
    if not names:
        return page
    alerts = [
        msgspec.structs.replace(one, account=names.get(one.account_id, one.account)) for one in page.alerts
    ]
    return msgspec.structs.replace(page, alerts=alerts)
