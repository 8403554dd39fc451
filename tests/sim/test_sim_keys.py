"""KEY-1 holds while keys change and everything fails, and the simulator notices each defect that breaks it."""

from __future__ import annotations

from unittest import mock

import pytest

from tallymark_alerts.service import AlertsService
from tallymark_protocol.access import Grants
from tallymark_runtime.access import Access, Caller, KeyCatalog

from .keys import run_seeds
from .loop import SimulationError

SEEDS = range(20)  # among them is one that notices each defect


@pytest.mark.parametrize(
    "seeds", [range(8), pytest.param(range(8, 200), marks=pytest.mark.exhaustive)], ids=["some", "more"]
)
def test_no_call_is_answered_that_its_key_does_not_cover(seeds: range) -> None:
    """Keys open what they cover, and nothing else."""
    outcomes = run_seeds(seeds)
    assert outcomes["answered"] > 4 * len(seeds)
    assert outcomes["refused"] > 10 * len(seeds)
    assert not outcomes["failed"]


def trust_old_news() -> object:
    """Take the watch for current without an answer of the coordinator."""
    return mock.patch.object(KeyCatalog, "catch_up", mock.AsyncMock())


def keep_the_first_grants() -> object:
    """Remember what a caller may do for as long as the connection lasts."""
    known: dict[Caller | None, Grants] = {}
    original = Access.grants

    def grants(self: Access, caller: Caller | None) -> Grants:
        if caller not in known:
            known[caller] = original(self, caller)
        return known[caller]

    return mock.patch.object(Access, "grants", grants)


def look_only_before_the_wait() -> object:
    original = AlertsService.on_call

    async def on_call(self: AlertsService, *args: object) -> object:
        self._access = None
        return await original(self, *args)

    return mock.patch.object(AlertsService, "on_call", on_call)


def forget_no_key() -> object:
    return mock.patch.object(KeyCatalog, "on_delete", return_value=None)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "defect", [trust_old_news, keep_the_first_grants, look_only_before_the_wait, forget_no_key]
)
def test_a_defect_that_breaks_it_is_noticed(defect) -> None:
    """One of the same seeds finds an answer that no key covered."""
    with defect(), pytest.raises(SimulationError, match=r"KEY-1: c\d showed .* and got an answer"):
        run_seeds(SEEDS)
