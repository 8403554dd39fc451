"""Cluster administration over gRPC: the calls of `admin`, for tools that don't use the frame protocol.

This module translates messages and errors; `ClusterAdmin` executes the calls. The service listens next to the
gRPC health service, at the address in the setting `grpc`.
"""

from __future__ import annotations

from collections.abc import Awaitable

from grpclib.const import Status
from grpclib.exceptions import GRPCError
from msgspec.structs import asdict

from tallymark_ingest.cluster.admin import ClusterAdmin
from tallymark_protocol import messages
from tallymark_protocol.errors import (
    BackpressureError,
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
)
from tallymark_runtime.generated.tallymark.cluster.v1 import (
    Capacity,
    ChangeResponse,
    ClusterBase,
    DrainRequest,
    EndRestoreRequest,
    Move,
    Node,
    Partition,
    RebalanceRequest,
    RecoverRequest,
    RecoverResponse,
    ReplaceRequest,
    ResourceUse,
    StatusRequest,
    StatusResponse,
    Store,
)


class ClusterService(ClusterBase):
    """The generated service over a `ClusterAdmin`."""

    def __init__(self, admin: ClusterAdmin) -> None:
        self._admin = admin

    async def status(self, message: StatusRequest) -> StatusResponse:  # noqa: ARG002
        """See `ClusterAdmin.status`."""
        return _status(await _mapped(self._admin.status(messages.ClusterStatus())))

    async def drain(self, message: DrainRequest) -> ChangeResponse:
        """See `ClusterAdmin.drain`."""
        call = messages.ClusterDrain(message.node_id, undo=message.undo)
        return _change(await _mapped(self._admin.drain(call)))

    async def rebalance(self, message: RebalanceRequest) -> ChangeResponse:
        """See `ClusterAdmin.rebalance`."""
        call = messages.ClusterRebalance(message.replication_factor)
        return _change(await _mapped(self._admin.rebalance(call)))

    async def replace(self, message: ReplaceRequest) -> ChangeResponse:
        """See `ClusterAdmin.replace`."""
        call = messages.ClusterReplace(message.node_id, message.successor)
        return _change(await _mapped(self._admin.replace(call)))

    async def recover(self, message: RecoverRequest) -> RecoverResponse:  # noqa: ARG002
        """See `ClusterAdmin.recover`."""
        change = await _mapped(self._admin.recover(messages.ClusterRecover()))
        return RecoverResponse(epoch_base=change.epoch_base)

    async def end_restore(self, message: EndRestoreRequest) -> StatusResponse:  # noqa: ARG002
        """See `ClusterAdmin.end_restore`."""
        return _status(await _mapped(self._admin.end_restore(messages.ClusterEndRestore())))


async def _mapped[T](call: Awaitable[T]) -> T:
    """Return a call's result, and raise its errors as gRPC's."""
    try:
        return await call
    except TallymarkError as error:
        status = Status.INTERNAL
        if isinstance(error, NotFoundError):
            status = Status.NOT_FOUND
        elif isinstance(error, InvalidRequestError):
            status = Status.FAILED_PRECONDITION
        elif isinstance(error, UnavailableError | BackpressureError):
            status = Status.UNAVAILABLE
        raise GRPCError(status, error.message) from error


def _status(info: messages.ClusterInfo) -> StatusResponse:
    return StatusResponse(
        stores=[_store(store) for store in info.stores],
        partitions=[_partition(item) for item in info.partitions],
        replication_factor=info.replication_factor,
        epoch_base=info.epoch_base,
        is_settled=all(item.is_settled for item in info.partitions),
        nodes=[Node(**asdict(node)) for node in info.nodes],
    )


def _store(store: messages.StoreInfo) -> Store:
    return Store(
        node_id=store.node_id,
        address=store.address,
        zone=store.zone,
        is_up=store.is_up,
        is_draining=store.is_draining,
        wished=store.wished,
        held=store.held,
        led=store.led,
        error=store.error,
        log_bytes=store.log_bytes,
        is_full=store.is_full,
        free_bytes=store.free_bytes,
        queued_bytes=store.queued_bytes,
        syncs=store.syncs,
        sync_ns=store.sync_ns,
        capacity=None if store.capacity is None else _capacity(store.capacity),
    )


def _capacity(capacity: messages.Capacity) -> Capacity:
    return Capacity(
        memory=ResourceUse(**asdict(capacity.memory)),
        disk=ResourceUse(**asdict(capacity.disk)),
        is_refusing=capacity.is_refusing,
        warnings=capacity.warnings,
    )


def _partition(item: messages.PartitionInfo) -> Partition:
    return Partition(
        partition=item.partition,
        wished=item.wished,
        members=item.members,
        leader=item.leader,
        epoch=item.epoch,
        log_end=item.log_end,
        high_watermark=item.high_watermark,
        lags=item.lags,
        error=item.error,
        is_settled=item.is_settled,
        restored_ns=item.restored_ns,
        data_format=item.data_format,
    )


def _change(change: messages.ClusterInfo | messages.ClusterChange) -> ChangeResponse:
    assert isinstance(change, messages.ClusterChange), "every change answers with a ClusterChange"
    return ChangeResponse(
        moves=[Move(partition=p, source=source, target=target) for p, source, target in change.moves],
        leaders=[Move(partition=p, source=source, target=target) for p, source, target in change.leaders],
    )
