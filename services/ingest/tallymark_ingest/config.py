"""The settings of a gateway."""

from __future__ import annotations

import msgspec

from tallymark_ingest.unimeter.calls import UnimeterConfig
from tallymark_protocol import limits
from tallymark_protocol.values.partitions import Move
from tallymark_runtime.network.peer import PeerOptions
from tallymark_runtime.network.pool import POOL_OPTIONS
from tallymark_runtime.server.endpoint import ServerLimits


class GatewayConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The core's limits. Times in nanoseconds."""

    # For each lane of a partition; and batches in flight before requests wait for each other.
    appends_in_flight_max: int = 3
    # Batches in flight before requests wait if they don't fill a batch. A limit of one gives 5 % more calls
    # on two busy cores, and longer waits where processors are idle.
    small_batches_max: int = 2
    # A batch with this many events, or bytes, is full: its requests wait for no others. It may have more.
    # Waiting for 32,768 events gained nothing, and cutting batches at 8,192 halved the throughput of 64
    # callers with 1,000 events each.
    full_batch_events: int = 8_192
    full_batch_bytes: int = 256 * 1024
    # Both limits are multiplied for every this many partitions in a batch, because each partition costs a
    # record.
    full_batch_partitions: int = 16
    # After a batch over this many partitions the gateway lingers, for this long per partition. With 16
    # lingering gained nothing.
    linger_partitions_min: int = 32
    linger_ns_per_partition: int = 150_000
    # How long a request waits for others at most, and a quarter of its timeout.
    coalesce_ns_max: int = 20_000_000
    pending_bytes_max: int = 64 * 1024 * 1024  # of requests and appends together; more is refused
    append_timeout_ns: int = 10_000_000_000  # for one attempt
    retry_ns_min: int = 20_000_000  # before the second attempt; doubles from there
    retry_ns_max: int = 500_000_000
    recall_ns: int = 100_000_000  # how long a leader that was replaced has to answer what it was sent
    patience_ns: int = 250_000_000  # how long an append may be out before requests stop waiting for it
    stall_ns: int = 1_000_000_000  # how long it may be out before its partition counts as failing
    request_timeout_ns: int = 30_000_000_000  # of requests that name none
    request_timeout_ns_max: int = 120_000_000_000
    # A receipt is sent this long (or a tenth) before its caller gives up.
    answer_margin_ns_max: int = 250_000_000
    retry_after_ms: int = 50  # advice to callers that are refused for load


class ServerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a gateway process."""

    node_id: str
    partition_count: int  # of the cluster; fixed when it was created
    moves: tuple[Move, ...] = ()  # that the cluster has come from
    dedup_window_ns: int = limits.DEDUP_WINDOW_NS  # of the cluster; clients ask for it
    lasting_id: str = ""  # of the cluster; clients name it in the files of their outboxes
    watches_cluster: bool = False  # whether the coordinator can lose the cluster while the gateway runs
    listen: str = "127.0.0.1:0"
    advertise: str = ""  # the address by which clients reach this gateway, if not the one it listens on
    gateways: list[str] = []  # further addresses for clients, beside those registered with the coordinator
    query: list[str] = []
    alerts: list[str] = []
    topology_refresh_s: int = 30
    erasure_list: str = ""  # the folder or bucket that gets the numbers of erased accounts; empty: none
    erasures_kept: int = 500  # the newest finished erasures, which stay in the coordinator
    close_after_days: int = 0  # after which bills are closed; 0: never
    core: GatewayConfig = GatewayConfig()
    server: ServerLimits = ServerLimits()
    unimeter: UnimeterConfig = UnimeterConfig()
    peer: PeerOptions = POOL_OPTIONS
