"""Joins at a gateway, while nodes run an older release, and while the gateway loses its turn."""

import random

import msgspec
import pytest

from tallymark_ingest.accounts.joins import JoinAdmin
from tallymark_ingest.accounts.names import AccountNames
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    AccountJoin,
    AccountSeparate,
    BillingResult,
    JoinCredit,
    JoinList,
    JoinSettle,
    OpenSinceResult,
)
from tallymark_protocol.permissions import Permissions, Right
from tallymark_runtime.catalogs.erasures import ErasureCatalog
from tallymark_runtime.catalogs.joins import JOINING
from tallymark_runtime.cluster.records import Node, node_key
from tallymark_runtime.coordinator import MemoryCoordinator
from tallymark_runtime.stores.erased_accounts import ErasedAccounts
from tallymark_runtime.system.clock import ManualClock

from .ingest_helpers import answering


def admin_of(coordinator, ask=None):
    async def no_billing(_partition, _call, kind):
        return OpenSinceResult({}) if kind is OpenSinceResult else BillingResult()

    names, erased = AccountNames(2, no_billing), ErasedAccounts(ErasureCatalog(coordinator), 2, no_billing)
    return JoinAdmin(coordinator, ManualClock(), random.Random(1), 2, ask or no_billing, names, erased, list)


@pytest.mark.parametrize("role", ["ingest", "store", "query", "alerts"])
async def test_no_account_is_joined_while_a_node_knows_no_joins(role):
    coordinator = MemoryCoordinator(ManualClock())
    await coordinator.put(node_key(role, "old"), msgspec.msgpack.encode(Node("old", "old:1", role)))
    with pytest.raises(UnavailableError, match="'old' runs a release that doesn't join accounts"):
        await answering(admin_of(coordinator))(AccountJoin(1, 2))


async def test_a_gateway_that_has_lost_its_turn_stores_nothing():
    """Statements may have been made meanwhile."""
    coordinator = MemoryCoordinator(ManualClock())

    async def ask(_partition, _call, kind):
        await coordinator.delete(JOINING)
        return OpenSinceResult({}) if kind is OpenSinceResult else BillingResult()

    admin = admin_of(coordinator, ask)
    with pytest.raises(UnavailableError, match="was not made"):
        await answering(admin)(AccountJoin(1, 2))
    assert (await answering(admin)(JoinList())).joins == []


async def test_credits_that_are_on_their_way_are_not_forgotten():
    admin = admin_of(MemoryCoordinator(ManualClock()))
    await answering(admin)(AccountJoin(1, 2, 0, [JoinCredit("credits", 5)]))
    with pytest.raises(InvalidRequestError, match="have yet to move"):
        await answering(admin)(AccountSeparate(1, 1, leaves_credits=True))
    await answering(admin)(AccountSeparate(1, 1))
    with pytest.raises(UnavailableError, match="by another call"):
        await answering(admin)(JoinSettle(1, 1, {"credits": 3}))
    with pytest.raises(InvalidRequestError, match="have yet to move back"):
        await answering(admin)(AccountJoin(1, 3, 2))
    await answering(admin)(JoinSettle(1, 2, {"credits": 3}))
    (shown,) = (
        await answering(admin, permissions=Permissions(frozenset(Right), metrics=frozenset({"calls"})))(
            JoinList()
        )
    ).joins
    assert (shown.credits, shown.moved) == ([], {})  # a key for other metrics
    assert (await answering(admin)(AccountJoin(1, 3, 2))).joins[0].changes == 3
