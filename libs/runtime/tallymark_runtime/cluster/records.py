"""The records that a cluster stores in its coordinator: their keys, contents and limits.

    metrics/<code>         `definitions.metrics.encode_record`; the stored uid is the epoch base, and
                           `metric_of` adds the key's create revision
    units/<code>           `Units` of a metric; see `decimals_of`
    former_units/<uid>     the decimals of a deleted feature's amounts, as digits
    sources/<code>         `EventSource` of a metric
    features/<code>        `definitions.features.encode_feature`; the uid is derived like a metric's
    loads/<code>/<name>    `Load` of a metric; its events are stored in a separate metric
    leaders/<partition>    `Leader`, under its node's lease; `epoch_of` returns the epoch
    nodes/<role>/<node>    `Node`, under its node's lease
    cluster                `Cluster`: constants fixed when the cluster is created
    epoch_base             `EpochBase`: the number that is added to revisions; see `epochs`
    zone_data              the version of the time zone data that metrics use; see `catalogs.zones`

Other modules define more records: `assignments` for replicas and their nodes, `placement` for a new cluster's
initial plan, `move_switch` for a move to more partitions, `clock_record` for a test clock,
`catalogs.operations` for operations and the audit log, and `catalogs.joins` for `joins/<account>` and
`earlier_joins/<account>/<changes>`. `recovery.kinds` lists all kinds of records.
"""

from __future__ import annotations

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import FeatureRecord, decode_feature
from tallymark_protocol.definitions.metrics import MetricRecord, shared_record
from tallymark_protocol.errors import InvalidRequestError, RemoteProtocolError, UnavailableError
from tallymark_protocol.messages import KeyPrefix
from tallymark_protocol.model import EventSource
from tallymark_protocol.release import FIRST_VERSION
from tallymark_protocol.values.partitions import Move
from tallymark_runtime.coordinator import Coordinator, KeyValue, Put, absent

METRICS = KeyPrefix.METRICS.value
SENDERS = KeyPrefix.SENDERS.value  # the alerts role has the records
UNITS = b"units/"
FORMER_UNITS = b"former_units/"
SOURCES = b"sources/"
FORMER_SOURCES = b"former_sources/"
FEATURES = KeyPrefix.FEATURES.value
LOADS = KeyPrefix.LOADS.value
LEADERS = b"leaders/"
NODES = b"nodes/"
CLUSTER = b"cluster"
EPOCH_BASE = b"epoch_base"
RECOVERY = b"recovery"
SAVED = b"saved/"
FORMAT_VERSION = 1
# Of a cluster that has come from a move: earlier releases would give its events other places.
MOVED_VERSION = 2


class Leader(msgspec.Struct, frozen=True):
    """The leader of a partition."""

    node_id: str
    address: str  # "host:port" of the store
    instance: str  # names one life of the store's process
    epoch_base: int = 0  # when the key was created; the epoch is this plus the key's create revision


class Node(msgspec.Struct, frozen=True):
    """A process of some role."""

    node_id: str
    address: str
    role: str  # "ingest", "store", "query" or "alerts"
    zone: str = ""  # machines that may fail together; copies of a partition are spread over zones
    inside: str = ""  # "host:port" at which other nodes reach it, where applications use another address
    mark: str = ""  # equal for nodes that know each other by one secret, or by one authority's certificates
    knows_metric_sources: bool = False  # whether its release counts events for a second metric
    knows_features: bool = False  # whether its release knows features
    knows_loads: bool = False  # whether its release knows loads
    knows_sources_first: bool = False  # whether it reads the sources of metrics before it leads
    knows_prices: bool = False  # whether its release knows rates that depend on a dimension
    knows_plans: bool = False  # whether its release knows books, billing days and retired thresholds
    knows_erasures: bool = False  # whether its release erases accounts
    knows_joins: bool = False  # whether its release adds the usage of joined accounts
    knows_amounts: bool = False  # whether its release knows minima, averages and amounts over time
    knows_moves: bool = False  # whether its release stops for a move to more partitions
    knows_operations: bool = False  # whether its release runs operations, and voids events at the leader
    knows_version_gaps: bool = False  # whether its release reads plans whose version numbers have gaps
    knows_terms: bool = False  # whether its release reads plans with a yearly term
    knows_filed_erasures: bool = False  # whether its release asks partitions for erasures without a record
    copies_coordinator: bool = False  # whether it is a store that keeps a copy of the coordinator's records
    # Of a store whose release knows it: `retain_daily_months`, `retain_months`.
    retention: tuple[int, int] | None = None
    version: str = FIRST_VERSION  # of its release
    data_format: int = 0  # of a store's folder; 0: before format 14


class Units(msgspec.Struct, frozen=True):
    """The units of a metric's values.

    They lie beside the metric's record, which older releases refuse to extend.
    """

    decimals: int
    is_hidden: bool = False  # whether only callers know them, and totals are shown as stored


class StagedVersion(msgspec.Struct, frozen=True):
    """Events of a load that don't count yet."""

    code: str  # of the metric that has them
    created_ns: int
    is_complete: bool = True  # whether it has all its events, as far as its creator knows


class Load(msgspec.Struct, frozen=True):
    """A load of a metric. The metric's record says whether it counts."""

    name: str
    created_ns: int
    metric_uid: int  # a code that is deleted and created again has other loads
    code: str = ""  # of the metric that has the events that count, or counted last
    # of the newest complete version that is staged; early releases know no other, and write no `versions`
    staged_code: str = ""
    changed_ns: int = 0  # when it was applied or reverted last
    versions: tuple[StagedVersion, ...] = ()  # the staged ones, the oldest first

    @property
    def staged(self) -> tuple[StagedVersion, ...]:
        """The staged versions, the oldest first, whichever release has written the load."""
        if self.versions or not self.staged_code:
            return self.versions
        return (StagedVersion(self.staged_code, self.created_ns),)

    @property
    def codes(self) -> tuple[str, ...]:
        """The codes of all metrics that have events of the load."""
        return (*([self.code] if self.code else []), *(version.code for version in self.staged))


class EpochBase(msgspec.Struct, frozen=True):
    """The number that is added to revisions to make epochs and uids; 0 where there is no such record."""

    base: int


class Cluster(msgspec.Struct, frozen=True):
    """Constants of a cluster, fixed by its first store."""

    partition_count: int
    format_version: int = FORMAT_VERSION
    # Random; data directories carry it, so that they never meet another coordinator's state.
    cluster_id: str = ""
    # How long event ids are remembered: verdicts depend on it, so it is the same for every copy of a
    # partition.
    dedup_window_ns: int = limits.DEDUP_WINDOW_NS
    moves: tuple[Move, ...] = ()  # that the cluster has come from, the oldest first
    origin_id: str = ""  # after a move or a restore, the `lasting_id` of the cluster before

    @property
    def lasting_id(self) -> str:
        """The id by which clients know the cluster. Unlike `cluster_id`, it outlasts moves and restores."""
        return self.origin_id or self.cluster_id


def metric_key(code: str) -> bytes:
    """Return the key of a metric."""
    return METRICS + code.encode()


def units_key(code: str) -> bytes:
    """Return the key of a metric's units."""
    return UNITS + code.encode()


def former_units_key(uid: int) -> bytes:
    """Return the key of a deleted feature's decimals, which its roll-forwards need."""
    return FORMER_UNITS + b"%d" % uid


def decimals_of(metric: KeyValue, units: KeyValue | None) -> int | None:
    """Return the decimals of a metric's units; None where it has none.

    A gateway of an older release deletes a metric without its units. They are older than the code's next
    metric, and count for nothing.
    """
    found = _units_of(metric, units)
    return None if found is None or found.is_hidden else found.decimals


def scaled_of(metric: KeyValue, units: KeyValue | None) -> int | None:
    """Return the decimals that callers alone give a metric's values; None where nobody has said any."""
    found = _units_of(metric, units)
    return found.decimals if found is not None and found.is_hidden else None


def _units_of(metric: KeyValue, units: KeyValue | None) -> Units | None:
    if units is None or units.mod_revision < metric.create_revision:
        return None
    return decode_value(Units, units)


def sources_key(code: str) -> bytes:
    """Return the key of a metric's source."""
    return SOURCES + code.encode()


def former_sources_prefix(counted: str) -> bytes:
    """Return the beginning of the keys that name the metrics which once counted a metric's events as well."""
    return FORMER_SOURCES + counted.encode() + b"/"


def source_of(metric: KeyValue, source: KeyValue | None) -> EventSource | None:
    """Return a metric's source; None where it has none.

    Older releases leave one behind, as in `decimals_of`.
    """
    if source is None or source.mod_revision < metric.create_revision:
        return None
    return decode_value(EventSource, source)


def loads_prefix(code: str) -> bytes:
    """Return the beginning of the keys of a metric's loads."""
    return LOADS + code.encode() + b"/"


def load_key(code: str, name: str) -> bytes:
    """Return the key of a load."""
    return loads_prefix(code) + name.encode()


def feature_key(code: str) -> bytes:
    """Return the key of a feature."""
    return FEATURES + code.encode()


def feature_of(item: KeyValue) -> FeatureRecord:
    """Return the feature under a key, with its whole uid; see `metric_of`.

    Raises:
        RemoteProtocolError: the value is no record of that key's feature.
    """
    record = decode_feature(item.value)
    if feature_key(record.feature.code) != item.key:
        raise RemoteProtocolError(f"the key {item.key!r} holds the feature {record.feature.code!r}")
    return msgspec.structs.replace(record, uid=record.uid + item.create_revision)


def leader_key(partition: int) -> bytes:
    """Return the key of a partition's leader."""
    return LEADERS + str(partition).encode()


def node_key(role: str, node_id: str) -> bytes:
    """Return the key of a node in a role."""
    return NODES + role.encode() + b"/" + node_id.encode()


def metric_of(item: KeyValue) -> MetricRecord:
    """Return the metric under a key.

    Its uid is the base that it was stored with plus the key's create revision.

    Raises:
        RemoteProtocolError: the value is no record of that key's metric.
    """
    record = shared_record(item.value, -item.create_revision)  # below 0 after a restore into etcd
    if metric_key(record.schema.code) != item.key:
        raise RemoteProtocolError(f"the key {item.key!r} holds the metric {record.schema.code!r}")
    return msgspec.structs.replace(record, uid=record.uid + item.create_revision)


def epoch_of(item: KeyValue) -> int:
    """Return the epoch of a leader key: the base that the key was created under plus its create revision.

    Raises:
        RemoteProtocolError: the key's value is no leader.
    """
    leader = decode_value(Leader, item)
    return leader.epoch_base + item.create_revision


def decode_value[S: msgspec.Struct](kind: type[S], item: KeyValue) -> S:
    """Decode a value as one of the types above.

    Raises:
        RemoteProtocolError: the value has another type.
    """
    try:
        return msgspec.msgpack.decode(item.value, type=kind)
    except (ValueError, RecursionError) as error:  # all errors that msgspec raises
        raise RemoteProtocolError(f"malformed value of {item.key!r}: {error}") from None


async def establish_cluster(coordinator: Coordinator, wanted: Cluster) -> Cluster:
    """Create the cluster's constants, or read the present ones.

    Raises:
        InvalidRequestError: the wanted number of partitions is outside the limits.
        RemoteProtocolError: a version that this one does not know wrote the constants.
    """
    if not 1 <= wanted.partition_count <= limits.PARTITIONS_MAX:
        raise InvalidRequestError(
            f"a cluster has 1 to {limits.PARTITIONS_MAX} partitions, not {wanted.partition_count}"
        )
    await coordinator.txn([absent(CLUSTER)], [Put(CLUSTER, msgspec.msgpack.encode(wanted))])
    return await read_cluster(coordinator)


async def read_cluster(coordinator: Coordinator) -> Cluster:
    """Read the cluster's constants.

    Raises:
        UnavailableError: no store has created the cluster yet.
        RemoteProtocolError: a version that this one does not know wrote the constants.
    """
    item = await coordinator.get(CLUSTER)
    if item is None:
        raise UnavailableError("no store has created the cluster yet")
    found = decode_value(Cluster, item)
    if found.format_version not in (FORMAT_VERSION, MOVED_VERSION):
        raise RemoteProtocolError(
            f"the cluster has format version {found.format_version}; this software knows versions up to "
            f"{MOVED_VERSION}"
        )
    return found
