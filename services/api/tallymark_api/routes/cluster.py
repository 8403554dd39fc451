"""`/v1/cluster`: the stores and the partitions."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from tallymark_api import limits
from tallymark_api.requests.route import ADMINISTERING, Answer, ApiContext, Call, Route
from tallymark_protocol.messages import ClusterInfo, ClusterStatus


class StoreOut(msgspec.Struct, frozen=True, kw_only=True):
    """A store."""

    id: str
    address: str
    zone: str
    is_up: bool
    is_draining: Annotated[bool, Meta(description="Its copies move to other stores.")]
    is_full: Annotated[bool, Meta(description="Its disk has no room for more events.")]
    copies: Annotated[int, Meta(description="Of partitions.")]
    leads: Annotated[int, Meta(description="How many partitions it leads.")]
    log_bytes: int
    free_bytes: Annotated[int | None, Meta(description="Of its disk; null where the store didn't say.")]
    queued_bytes: Annotated[int, Meta(description="Of events that wait for the disk, or to be counted.")]
    syncs: Annotated[int, Meta(description="How often it has made its log durable since its start.")]
    sync_ns: Annotated[int, Meta(description="How long that took in all.")]
    error: Annotated[str, Meta(description="Why the store didn't answer.")]


class PartitionOut(msgspec.Struct, frozen=True, kw_only=True):
    """A partition: a part of all accounts."""

    partition: int
    leader: Annotated[str, Meta(description="The store that leads it; empty: none.")]
    members: Annotated[list[str], Meta(description="The stores with a copy.")]
    events: Annotated[
        int, Meta(description="Stored so far, with the few records that the cluster writes itself.")
    ]
    behind: Annotated[dict[str, int], Meta(description="How many events a store's copy lacks.")]
    error: str


class ClusterOut(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the cluster."""

    stores: list[StoreOut]
    partitions: list[PartitionOut]
    events: Annotated[
        int, Meta(description="Of all partitions. Two answers tell how many events come in a second.")
    ]


async def show(context: ApiContext, _: Call) -> Answer:
    """Return the state of the cluster."""
    info: ClusterInfo = await context.client._call(ClusterStatus(), ClusterInfo, limits.CALL_SECONDS)
    stores = [
        StoreOut(
            id=store.node_id,
            address=store.address,
            zone=store.zone,
            is_up=store.is_up,
            is_draining=store.is_draining,
            is_full=store.is_full,
            copies=store.held,
            leads=store.led,
            log_bytes=store.log_bytes,
            free_bytes=None if store.free_bytes < 0 else store.free_bytes,
            queued_bytes=store.queued_bytes,
            syncs=store.syncs,
            sync_ns=store.sync_ns,
            error=store.error,
        )
        for store in info.stores
    ]
    partitions = [
        PartitionOut(
            partition=part.partition,
            leader=part.leader,
            members=part.members,
            events=part.high_watermark,
            behind={node: lag for node, lag in part.lags.items() if lag},
            error=part.error,
        )
        for part in info.partitions
    ]
    return Answer(
        200, ClusterOut(stores=stores, partitions=partitions, events=sum(p.events for p in partitions))
    )


ROUTES = [
    Route("GET", "/v1/cluster", "See the stores and partitions", show, {200: ClusterOut}, ADMINISTERING)
]
