"""The coordinator's records of the stores' copies and of a recovery, and the rules of a recovery.

    saved/<node>               `Saved`: how far a store's copy is
    recovery                   `Recovery`: the last recovery, finished or not
    recovery/offers/<node>     `Offer` of a store that waits for the recovery
    recovery/logged/…          the definitions and erasures in the stores' logs; see `logged`
    recovery/regained/<key>    no value: the snapshot has lacked this definition; see `take_regained`

A **generation** is the time between two recoveries. Its number is the epoch base of the recovery that began
it, or 0.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from tallymark_protocol.errors import UnavailableError
from tallymark_runtime.auth.access import ACCESS, OUTDATED
from tallymark_runtime.catalogs.plans import PLANS
from tallymark_runtime.cluster.assignments import ASSIGNMENTS, COPIES, Assignment, ReplicaRecord
from tallymark_runtime.cluster.epochs import raise_base
from tallymark_runtime.cluster.records import (
    CLUSTER,
    FEATURES,
    METRICS,
    NODES,
    RECOVERY,
    SAVED,
    Cluster,
    decode_value,
)
from tallymark_runtime.coordinator import Coordinator, Delete, Get, KeyValue, Put, as_read

_OF_RECOVERY: Final = RECOVERY + b"/"
OFFERS: Final = _OF_RECOVERY + b"offers/"
LOGGED: Final = _OF_RECOVERY + b"logged/"
_REGAINED: Final = _OF_RECOVERY + b"regained/"
HOW_TO_RECOVER: Final = "run `tallymark cluster recover --coordinator etcd://…`"
_RESTORE_BACKUP: Final = "restore a backup into an empty etcd with `tallymark cluster restore`"
_NO_COPY: Final = (
    "etcd has no cluster, and no store has a copy of its records: restore a snapshot of etcd and recover "
    f"again, or {_RESTORE_BACKUP}"
)
NO_OWN_COPY: Final = (
    f"etcd has no cluster, and this store has no copy of its records: {HOW_TO_RECOVER}, and start the other "
    "stores before this store. Only if no store has a copy, restore a snapshot of etcd and recover again, "
    f"or {_RESTORE_BACKUP}"
)
_NAMED_MAX: Final = 10  # nodes in a sentence

KeyChoice = Literal["", "keep", "revoke"]


class Saved(msgspec.Struct, frozen=True):
    """How far a store's copy is.

    The store raises `number` before it writes a copy, and the copy has the number too. So a coordinator with
    a lower number has lost changes that the copy may have, whatever its revision is by now.
    """

    number: int = 0
    revision: int = 0  # the copy on disk has every awaited change up to this revision


class Recovery(msgspec.Struct, frozen=True):
    """A recovery that an operator has asked for."""

    base: int  # the epoch base that it has set
    former: int = 0  # the generation of the coordinator's records when it began
    without: tuple[str, ...] = ()  # stores that it doesn't wait for
    keys: KeyChoice = ""  # what becomes of a snapshot's keys if no store has a copy
    writer: str = ""  # the store that writes the records back
    is_done: bool = False
    notes: tuple[str, ...] = ()  # once it is done: what is missing, and what the operator has to do
    without_secrets: bool = False  # whether it drops the records that the writer can't decrypt


class Offer(msgspec.Struct, frozen=True, kw_only=True):
    """What a store brings to a recovery."""

    node_id: str
    cluster: Cluster
    has_data: bool  # False: the store has started on an empty folder
    is_protected: bool = False  # whether it has a cluster secret or a certificate, which required keys need
    seen: int = 0  # the highest epoch or uid in its logs and its copy
    copied: tuple[int, int] | None = None  # the generation and revision of its copy; None: it has no copy
    newest_uid: int = 0  # up to which the copy has every metric and feature that isn't deleted
    is_ahead: bool = False  # whether the coordinator has lost changes that the copy may have
    holders: tuple[tuple[str, ...], ...] = ()  # `holders_of` the copy
    lacks_secret: bool = False  # whether the copy has encrypted records that the store can't decrypt


class Step(NamedTuple):
    """How an unfinished recovery goes on: it waits, or a store writes the records back."""

    waits: str = ""  # for what, and what the operator can do
    is_refused: bool = False  # whether only the operator can end the wait
    writer: str = ""
    uses_copy: bool = False  # False: the coordinator's own records have all that the copies have


def saved_key(node_id: str) -> bytes:
    """Return the key of a store's `Saved`."""
    return SAVED + node_id.encode()


def generation_of(recovery: Recovery | None) -> int:
    """Return the generation of a coordinator's records."""
    if recovery is None:
        return 0
    return recovery.base if recovery.is_done else recovery.former


def recovery_in(items: Iterable[KeyValue]) -> Recovery | None:
    """Return the recovery among some keys; None if there is none."""
    return next((decode_value(Recovery, item) for item in items if item.key == RECOVERY), None)


def offers_in(items: Iterable[KeyValue]) -> list[Offer]:
    """Return the offers among some keys."""
    return [decode_value(Offer, item) for item in items if item.key.startswith(OFFERS)]


async def last_recovery(coordinator: Coordinator) -> Recovery | None:
    """Return the last recovery, finished or not; None if there was none. Raises UnavailableError."""
    item = await coordinator.get(RECOVERY)
    return None if item is None else decode_value(Recovery, item)


async def begin_recovery(
    coordinator: Coordinator,
    now_ns: int,
    *,
    seen: int = 0,
    without: Sequence[str] = (),
    keys: KeyChoice = "",
    without_secrets: bool = False,
) -> int:
    """Raise the epoch base, and have the stores bring the coordinator's records back. Return the new base.

    An unfinished recovery begins again. `now_ns` and `seen` are those of `raise_base`, and so are the errors.
    """
    _, base = await raise_base(coordinator, now_ns, seen=seen)
    item = await coordinator.get(RECOVERY)
    former = generation_of(None if item is None else decode_value(Recovery, item))
    recovery = Recovery(base, former, tuple(without), keys, without_secrets=without_secrets)
    put = Put(RECOVERY, msgspec.msgpack.encode(recovery))
    begun = await coordinator.txn([as_read(RECOVERY, item)], [put, Delete(_OF_RECOVERY, is_prefix=True)])
    if not begun.succeeded:
        raise UnavailableError("another recovery is going on at the same time")
    return base


def regained(snapshot: Iterable[KeyValue], recovered: Iterable[KeyValue]) -> list[Put]:
    """Return the changes that mark the metrics, features and plans which a snapshot has lacked."""

    def definitions(items: Iterable[KeyValue]) -> set[bytes]:
        keys = (item.key for item in items if item.key.startswith((METRICS, FEATURES, PLANS)))
        return {b"/".join(key.split(b"/")[:2]) for key in keys}

    return [Put(_REGAINED + key, b"") for key in sorted(definitions(recovered) - definitions(snapshot))]


async def take_regained(coordinator: Coordinator, prefix: bytes, code: str) -> bool:
    """Return True, once, for a definition that the last recovery has brought back after a snapshot.

    Creating such a definition again as it is succeeds, for scripts that repeat what came after the snapshot.
    """
    return await coordinator.delete(_REGAINED + prefix + code.encode())


async def read_progress(coordinator: Coordinator) -> list[KeyValue]:
    """Return the keys that `next_step` needs, as of one revision. Raises UnavailableError."""
    reads = [Get(RECOVERY), Get(CLUSTER)]
    reads += [Get(prefix, is_prefix=True) for prefix in (OFFERS, NODES, ASSIGNMENTS, COPIES, ACCESS)]
    return [item for items in (await coordinator.txn([], reads)).results for item in items]


def holders_of(items: Iterable[KeyValue]) -> tuple[tuple[str, ...], ...]:
    """Return each set of stores that holds the replicas of some partition."""
    assigned: dict[bytes, set[str]] = {}
    registered: dict[bytes, set[str]] = {}
    for item in items:
        if item.key.startswith(ASSIGNMENTS):
            assigned[item.key.removeprefix(ASSIGNMENTS)] = set(decode_value(Assignment, item).nodes)
        elif item.key.startswith(COPIES) and not decode_value(ReplicaRecord, item).is_removed:
            partition, _, node = item.key.removeprefix(COPIES).partition(b"/")
            registered.setdefault(partition, set()).add(node.decode())
    return tuple(sorted({tuple(sorted(nodes)) for nodes in (assigned | registered).values()}))


def next_step(recovery: Recovery, items: Sequence[KeyValue]) -> Step:
    """Return how an unfinished recovery goes on, given the result of `read_progress`."""
    offers = offers_in(items)
    if running := [item.key.removeprefix(NODES).decode() for item in items if item.key.startswith(NODES)]:
        return Step(f"these nodes have yet to stop, or their leases to expire: {_named(running)}")
    if not offers:
        return Step("no store has started yet: start the stores")
    own = next((decode_value(Cluster, item) for item in items if item.key == CLUSTER), None)
    if len({one.cluster_id for one in (own, *(offer.cluster for offer in offers)) if one is not None}) > 1:
        return _refused(
            "etcd and the stores' folders belong to different clusters: check the stores' data_dir, empty "
            "etcd, and recover again"
        )
    newest = max(offers, key=lambda offer: (offer.copied or (-1, -1), offer.node_id))
    uses_copy = own is None or any(offer.is_ahead for offer in offers)
    if uses_copy and newest.copied is None:
        return _refused(_NO_COPY)
    if (
        waiting := _missing_stores(recovery, offers, newest.holders if uses_copy else holders_of(items))
    ).waits:
        return waiting
    # Stores that ran when the recovery began may have taken epochs above its base.
    if (seen := max(offer.seen for offer in offers)) >= recovery.base + max(
        item.mod_revision for item in items
    ):
        return _refused(
            f"the clock was wrong: the epoch base is {recovery.base}, and the stores have reached {seen}: "
            "correct the clock, and recover again"
        )
    may_have_keys = any(item.key.startswith(ACCESS) and item.key != OUTDATED for item in items) or any(
        offer.is_protected for offer in offers
    )
    if newest.copied is None and may_have_keys and not recovery.keys:
        return _refused(
            "no store has a copy of etcd's records, so keys may have been revoked or required after the "
            "snapshot: recover again with `--keys revoke` to revoke all keys and require new ones, or with "
            "`--keys keep` to use the snapshot's keys"
        )
    writer = recovery.writer or newest.node_id
    lacking = [offer.node_id for offer in offers if offer.lacks_secret]
    if uses_copy and writer in lacking and not recovery.without_secrets:
        return Step(missing_secret(lacking))
    return Step(writer=writer, uses_copy=uses_copy)


def missing_secret(stores: Iterable[str]) -> str:
    """Return why a recovery waits for stores that can't decrypt their copies, and the remedy."""
    return (
        "these stores can't decrypt the webhooks, senders and customer token secrets in their copies: "
        f"{_named(stores)}; set TALLYMARK_CLUSTER_SECRET_FILE to the file of the secret that they had, and "
        "start them again; if that secret is lost, recover again with `--without-secrets`, which drops "
        "these records"
    )


def _missing_stores(recovery: Recovery, offers: Sequence[Offer], holders: Sequence[Sequence[str]]) -> Step:
    """Wait for every store with a replica.

    A store may be left out if the others have all committed records.
    """
    expected = {node for nodes in holders for node in nodes}
    if missing := expected - {offer.node_id for offer in offers} - set(recovery.without):
        return Step(
            f"these stores have yet to start: {_named(missing)}; if a store is gone for good, recover again "
            "with `--without STORE`"
        )
    present = {offer.node_id for offer in offers if offer.has_data}
    for nodes in holders:
        if 2 * len(present.intersection(nodes)) <= len(nodes):
            return _refused(
                f"without the data of {_named(set(nodes) - present)}, a partition has no majority of its "
                f"replicas: start these stores on their folders, or {_RESTORE_BACKUP}"
            )
    return Step()


def _refused(reason: str) -> Step:
    return Step(reason, is_refused=True)


def _named(nodes: Iterable[str]) -> str:
    return ", ".join(sorted(nodes)[:_NAMED_MAX])
