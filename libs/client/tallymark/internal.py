"""What Tallymark's own servers, HTTP API and command need from a client, beyond the SDK's public API.

**Not for applications: anything here may change in any release.** Other packages use no private member of
the SDK, and call these functions instead. Most are a private method under a searchable name: its object is
the first argument, as in `internal.call(client, message, Result, timeout)`.
"""

from __future__ import annotations

import operator
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any

import msgspec

from tallymark.answers.receipt import Receipt
from tallymark.client import TIMEOUT_SECONDS, AsyncClient
from tallymark.cluster.erasures import AsyncErasureCalls
from tallymark.cluster.keys import Key
from tallymark.cluster.operations import AsyncOperations
from tallymark.cluster.plans import AsyncPlans
from tallymark.cluster.senders import AsyncSenders
from tallymark.connections.account_numbers import Account, NameCache
from tallymark.connections.delegation import Delegation
from tallymark.history.adjustments import AsyncAdjustments
from tallymark.history.named_corrections import AsyncCorrections
from tallymark.limits.local_takes import LocalTakes
from tallymark.limits.recharges import AsyncRecharges
from tallymark_framing.identity import Identity
from tallymark_protocol.messages import AuditEntry

# ---------------------------------------------------------------- clients


def node_client(
    addresses: Sequence[str] | str,
    identity: Identity,
    inside: Callable[[str], str],
    *,
    timeout: float = TIMEOUT_SECONDS,
    outbox: str | None = None,
    delegation: Delegation | None = None,
    rng: random.Random | None = None,
    sibling: AsyncClient | None = None,
    awaits_names: bool = False,
) -> AsyncClient:
    """Return a client with which a node calls its own cluster.

    Args:
        addresses: as for `AsyncClient`.
        identity: the credential and the TLS context that the client shows.
        inside: maps a node's advertised address to its address within the cluster.
        timeout: as for `AsyncClient`.
        outbox: as for `AsyncClient`.
        delegation: adds the permissions of the caller for whom the node makes a call.
        rng: None uses the system's randomness.
        sibling: a client whose cache of account numbers is shared: a name that one client forgets is gone
            for both.
        awaits_names: whether an allowed take returns only once its account's new name is stored.
    """
    client = AsyncClient(
        addresses,
        timeout=timeout,
        outbox=outbox,
        _identity=identity,
        _inside=inside,
        _delegation=delegation,
        _rng=rng,
    )
    client._awaits_names = awaits_names
    if sibling is not None:
        client._names, client._sibling = sibling._names, sibling
    return client


def without_amount_warnings(client: AsyncClient) -> AsyncClient:
    """Switch `AmountWarning` off for a client whose integers were scaled from units, and return it."""
    client._is_application = False
    return client


def known_gateways(client: AsyncClient) -> list[str]:
    """Return the addresses of the gateways that a connected client knows now."""
    return client._gateways._addresses()


def name_cache(client: AsyncClient) -> NameCache:
    """Return a client's cache of account numbers."""
    return client._names


def new_event_id(client: AsyncClient) -> int:
    """Return a random id for an event."""
    return client._rng.getrandbits(128)


def server_ns(client: AsyncClient) -> int:
    """Return the time of the server or its test clock, ahead by at most the time that connecting took."""
    return client._server_ns()


# ---------------------------------------------------------------- messages of the protocol

call = AsyncClient._call  # to a gateway
number_to_read = AsyncClient._number_to_read
call_new = AsyncClient._call_new  # likewise, and reports a server that is too old for the message
call_alerts = AsyncClient._call_alerts  # to the alerts role
query = AsyncClient._query  # to a query node
next_order = AsyncClient._next_order  # orders a change after the client's earlier changes
topology = AsyncClient._topology
partitions = AsyncClient._partitions
check_unmoved = AsyncClient._check_unmoved
registered_names = AsyncClient._registered_names
registered_number = AsyncClient._registered_number
payer_number = AsyncClient._payer_number
advance_clock = AsyncClient._advance

# ---------------------------------------------------------------- pages and records, as the server sends them

events = AsyncClient._events
pages_of_totals = AsyncClient._pages_of_totals
page_of_subscriptions = AsyncPlans._page
adjustment_lines = AsyncAdjustments._lines


def unsent_indexes(receipt: Receipt) -> list[int]:
    """Return the indexes of the events that the client has refused itself, and not sent."""
    return [bad.index for bad in receipt._bad]


# ---------------------------------------------------------------- operations and corrections

run_operation = AsyncOperations._run
choose_events = AsyncCorrections._choice  # resolves the period, account and load of a correction
find_corrections = AsyncCorrections._find
preview_correction = AsyncCorrections._preview
run_correction_step = AsyncCorrections._ask  # on the leaders of some partitions


def without_operations(client: AsyncClient, codes: Sequence[str]) -> AbstractAsyncContextManager[None]:
    """Wait until no operation changes some metrics. Raise CHANGED if an operation runs during the block."""
    return client.operations._reading(codes, None)


def report_progress(client: AsyncClient, on_progress: Callable[[AuditEntry], None]) -> None:
    """Call a function with each state of the operations for which a client waits."""
    client.operations._on_progress = on_progress


def report_warnings(client: AsyncClient, write: Callable[[str], object]) -> None:
    """Give the text of each new warning to a function, in place of the log."""
    client._warning_log.write = write


# ---------------------------------------------------------------- what the HTTP API does for its callers

reserve_share = AsyncClient._share
ended_shares = AsyncClient._ended_shares
latest = AsyncClient._latest
show_life = AsyncClient._show_life
try_takeover = AsyncClient._try_takeover
refund = AsyncClient._refund
release_of = AsyncClient._release_of
settlement_of = AsyncClient._settlement_of
store_by_ids = AsyncClient._store_by_ids
end_settlement = AsyncClient._end_settlement
queue_errand = AsyncClient._queue
store_together = AsyncClient._store_together
pay_recharge = AsyncRecharges._pay
page_of_recharges = AsyncRecharges._page
erasure_pages = AsyncErasureCalls._erasure_pages
set_customers = AsyncSenders._set_customers  # can also store the customers that the API learns from Stripe


async def create_from_file[Made](create: Callable[..., Awaitable[Made]], *terms: Any, **options: Any) -> Made:
    """Call `senders.create` or `webhooks.create` for a definitions file, which a separate copy pauses."""
    return await create(*terms, **options, _is_from_file=True)


async def create_key(client: AsyncClient, seed: bytes, *terms: Any, **options: Any) -> Key:
    """Call `keys.create`.

    The secret is derived from `seed`, if there is one, so a retry gets the same key.
    """
    return await client.keys.create(*terms, **options, _seed=seed)


async def create_token(client: AsyncClient, issuer: bytes, account: Account, **options: Any) -> str:
    """Call `keys.token` for the key whose digest is `issuer`."""
    return await client.keys.token(account, **options, _issuer=issuer)


# ---------------------------------------------------------------- the gate's takes

start_tracker = AsyncClient._start_tracker  # which sends what waits in the outbox
start_local_takes = AsyncClient._start_local_takes
# Returns None before `start_local_takes`. It runs for every sub-request, so it is no Python function.
running_local_takes: Callable[[AsyncClient], LocalTakes | None] = operator.attrgetter("_local_takes")
patience = AsyncClient._patience
take_one = AsyncClient._take_one
unless_overloaded = AsyncClient._unless_overloaded
take_beside_shares = AsyncClient._take_beside_shares


def configure_gate(client: AsyncClient, *, share_takes_min: int) -> None:
    """Make a client connect at its first call, and ask for a share from so many takes a second on."""
    client._connects_itself = True
    client._share_takes_min = share_takes_min
    # The file of refused events would keep the names of erased accounts in the server's own folder.
    client._track_options = msgspec.structs.replace(client._track_options, records_refusals=False)


def has_tracker(client: AsyncClient) -> bool:
    """Return whether a client has begun to queue or to send events."""
    return client._tracker is not None


def has_outbox(client: AsyncClient) -> bool:
    """Return whether a client's tracked events wait on disk."""
    return client._track_options.outbox is not None
