"""How a store's last room for values is divided among accounts."""

import numpy as np

from tallymark_store.partition.rations.restrictions import NOTHING
from tallymark_store.partition.rations.value_room import ValueRoom


def room_of(free_bytes):
    room = ValueRoom()
    room.update(NOTHING, free_bytes=free_bytes, rationed_bytes=170_000)
    return room


def add(room, numbers):
    """Offer a value of 100 bytes for each account, and return the accounts of the stored values."""
    accounts, sizes = np.array(numbers, np.uint64), np.full(len(numbers), 100)
    fits = room.fitting(accounts, sizes)
    room.charge(accounts[fits], sizes[fits], is_overdraft=~fits[fits], is_from_reserve=~fits[fits])
    room.shrink(int(sizes[fits].sum()))
    return accounts[fits].tolist()


def test_each_account_gets_a_part_of_what_is_left():
    """A second call renews nothing."""
    room = room_of(170_000)
    assert [len(add(room, [account] * 5_000)) for account in (1, 1, 2)] == [100, 0, 94]


def test_one_account_may_use_all_room_that_is_not_rationed():
    """Its refused values take nothing from a later account of the same payload."""
    assert add(room_of(270_000), [2**64 - 1] * 5_000 + [2]) == [2**64 - 1] * 1_000 + [2]


def test_many_accounts_at_once_leave_room():
    """The sum of their rations is more than the room."""
    room = room_of(170_000)
    assert len(add(room, [*range(40)] * 500)) < 1_700
    assert add(room, [99]) == [99]
