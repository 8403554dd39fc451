"""The list of erased accounts that is kept outside the cluster: an object for each account, without its name.

The functions raise OSError.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from tallymark_protocol.values.account_names import plain_number
from tallymark_runtime.object_stores.targets import Target, write_object

_LISTED: Final = "erased"  # the folder of the list
_LOOKED_UP_MAX: Final = 1_000  # for more accounts, listing the folder takes fewer requests


def is_listed(target: Target, account_id: int) -> bool:
    """Return whether a list has an account."""
    return target.size(f"{_LISTED}/{account_id}") is not None


def add_to_list(target: Target, account_ids: Collection[int]) -> None:
    """Add accounts to a list, durably."""
    listed = set(read_list(target)) if len(account_ids) > _LOOKED_UP_MAX else None
    for account in account_ids:
        if not (is_listed(target, account) if listed is None else account in listed):
            write_object(target, f"{_LISTED}/{account}", b"%d\n" % account)


def read_list(target: Target) -> list[int]:
    """Return the accounts of a list. Objects with other names are those of writers that died."""
    return sorted(number for name in target.names(_LISTED) if (number := plain_number(name)) is not None)
