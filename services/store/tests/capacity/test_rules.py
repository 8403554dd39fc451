"""What a store refuses and warns of, by the figures of its memory and disk."""

import pytest

from tallymark_protocol.messages import Capacity, ResourceUse
from tallymark_protocol.rules.filling_limits import Filling
from tallymark_runtime.system.memory import available_memory, memory_use
from tallymark_store import memory_budget
from tallymark_store.capacity.memory_use import KINDS, MemoryUse
from tallymark_store.capacity.rules import CAUSES, Limits, capacity_warnings, decide_refusals
from tallymark_store.partition.rations.restrictions import NOTHING, Refused

NEW = Refused.ACCOUNTS_AND_VALUES
FITTED, UPGRADED = Limits(1_000, 4_000, has_fitted=True), Limits(1_000, 4_000, has_fitted=False)
ALL_NEW = NEW | Refused.PAYERS
EMPTY = ResourceUse(0, 1_000)


def use(**kinds):
    return MemoryUse(dict.fromkeys(KINDS, 0) | kinds, keeps_log=False)


@pytest.mark.parametrize(
    ("kinds", "limits", "refused"),
    [
        ({"grants": 899, "cells": 5_000, "outcomes": 5_000, "log_index": 5_000}, FITTED, NOTHING),
        ({"grants": 900}, FITTED, NEW),
        ({"grants": 5_000, "sets": 50, "dimension_values": 50}, FITTED, ALL_NEW),
        ({"grants": 1_099}, FITTED, NEW),
        ({"grants": 1_101}, FITTED, ALL_NEW),
        ({"dimension_values": 1_199}, FITTED, ALL_NEW),
        ({"dimension_values": 1_200}, FITTED, ALL_NEW | Refused.COMBINATIONS),
        ({"grants": 900, "sets": 100}, FITTED, NEW | Refused.SET_VALUES),
        ({"grants": 2_500, "sets": 990}, UPGRADED, NOTHING),
        ({"grants": 3_600}, UPGRADED, NEW),
        ({"grants": 3_800}, UPGRADED, ALL_NEW),
        ({"dimension_values": 1_000}, UPGRADED, ALL_NEW),
        ({"grants": 10**12}, Limits(None, 4_000, has_fitted=False), NOTHING),
    ],
)
def test_what_is_refused(kinds, limits, refused):
    """Only unspillable state counts.

    A store that has never fitted refuses only where earlier releases refused or died.
    """
    assert decide_refusals(use(**kinds), limits, NOTHING) == refused


def test_a_refusal_ends_well_below_its_start():
    """Otherwise it would come and go with each event."""
    assert [decide_refusals(use(grants=size), FITTED, NEW) for size in (860, 850)] == [NEW, NOTHING]


def test_each_cause_has_its_warning():
    """Nothing else has one."""
    soon, late = ResourceUse(100, 1_000, {}, 25, 30), ResourceUse(799, 1_000, {}, 3, 31)
    high = ResourceUse(800, 1_000)
    cases = [
        (Capacity(ResourceUse(900, 1_000, {}, 5, 0), EMPTY), FITTED, NEW),
        (Capacity(high, EMPTY), FITTED, NOTHING),
        (Capacity(soon, EMPTY), FITTED, NOTHING),
        (Capacity(ResourceUse(1_500, 4_000), EMPTY), UPGRADED, NOTHING),
        (Capacity(EMPTY, EMPTY, process_bytes=3_200, machine_bytes=4_000), FITTED, NOTHING),
        (Capacity(EMPTY, high), FITTED, NOTHING),
        (Capacity(EMPTY, soon), FITTED, NOTHING),
        (Capacity(EMPTY, EMPTY), FITTED, NOTHING, ["a file is damaged"]),
        (Capacity(EMPTY, EMPTY), FITTED, NOTHING, [], [], [Filling("names", 7, 10), Filling("names", 8, 10)]),
    ]
    assert [list(capacity_warnings(*case)) for case in cases] == [[cause] for cause in CAUSES]
    assert not capacity_warnings(
        Capacity(late, late, process_bytes=3_199, machine_bytes=4_000), FITTED, NOTHING
    )


def test_spillable_state_gives_way():
    """It keeps an eighth of the setting.

    In a store that has never fitted, it gives way only to the machine's limit.
    """
    assert [memory_budget.spillable_bytes(800, 800, size) for size in (0, 300, 790)] == [800, 500, 100]
    assert [memory_budget.spillable_bytes(800, limit, 1_500) for limit in (None, 4_000, 2_000)] == [
        800,
        800,
        500,
    ]


def test_a_container_counts_all_its_processes(tmp_path):
    """Its cached files don't count. Without a container, the process's own memory does."""
    limit, status = tmp_path / "memory.max", "VmRSS:\t  900 kB\nRssAnon:\t  500 kB\n"
    (tmp_path / "memory.stat").write_text("anon 700000\nfile 9000000\n")
    limit.write_text("1000000\n")
    assert memory_use([str(limit)], status) == (700_000, 1_000_000)
    limit.write_text("max\n")
    assert memory_use([str(limit)], status) == (512_000, available_memory([]))


def test_a_warning_names_no_ordinary_account():
    full, limits = Capacity(ResourceUse(85_000_000, 10**8), EMPTY), Limits(10**8, None, has_fitted=True)
    ordinary = [("'eve'", 20_500), ("'bob'", 300)]
    spread = capacity_warnings(full, limits, NOTHING, largest=ordinary)["memory_high"]
    assert "it is spread over many accounts, with at most 20.5 KB each;" in spread
    abused = capacity_warnings(full, limits, NOTHING, largest=[("'mallory'", 10**6), *ordinary])
    assert "the accounts that hold the most are 'mallory' (1.0 MB);" in abused["memory_high"]
