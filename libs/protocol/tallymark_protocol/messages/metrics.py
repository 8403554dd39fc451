"""Messages that manage metrics and their loads."""

from __future__ import annotations

from collections.abc import Sequence

from tallymark_protocol.arithmetic.aggregations import FIRST_AGGREGATIONS
from tallymark_protocol.messages.base import LongList, Message, Text
from tallymark_protocol.messages.calls import (
    Accounts,
    Call,
    CallOrder,
    Change,
    KeyPrefix,
    Metrics,
    NodeCall,
    Rule,
)
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods.zones import ZoneTable
from tallymark_protocol.permissions import Permissions, Right, check_metrics


class StoreSources(NodeCall, frozen=True, tag="store_sources"):
    """Ask a store to say when it knows the sources of metrics, and features, as of a revision.

    The answer is a SourcesKnown.
    """

    revision: int  # of the sources
    features: int = 0  # of the features


class SourcesKnown(Message, frozen=True):
    """The answer to StoreSources: the revision that the store knows."""

    revision: int
    first_offset: int = -1  # of StoreMetric with a code: from which on the partition counts for the metric
    # Of StoreMetric with a source: from which offset on the leaders go by it, whichever lead; -1: the metric
    # has another source by now.
    source_offset: int = -1


class _MetricChange(Call, frozen=True):
    """Base of the calls that store a metric's schema."""

    schema: MetricSchema

    rule = Rule(Right.MANAGE)

    def _named_metrics(self) -> Sequence[str]:
        source = self.schema.source
        return [self.schema.code, source.metric] if source and source.metric else [self.schema.code]

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, self._named_metrics())

    def _change(self) -> Change:
        return Change(KeyPrefix.METRICS, metrics=[self.schema.code])


class MetricCreate(_MetricChange, frozen=True, tag="metric_create"):
    """Create a metric."""


class Found(Message, frozen=True):
    """The version of a metric or a feature that a caller has read.

    A call that names it changes no other: the error is CHANGED.
    """

    uid: int = 0  # 0: there was none
    version: int = 0


class MetricUpdate(_MetricChange, frozen=True, tag="metric_update"):
    """Change a metric: add thresholds or dimension values, or change the description."""

    found: Found | None = None  # None: whichever version there is


class MetricDelete(Call, frozen=True, tag="metric_delete"):
    """Delete a metric. Its events stay; its code can be reused, with a new uid."""

    code: Text
    found: Found | None = None  # None: whichever has the code. Its version doesn't matter

    rule = Rule(Right.MANAGE)

    def _named_metrics(self) -> Sequence[str]:
        return [self.code]

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [self.code])

    def _change(self) -> Change:
        return Change(KeyPrefix.METRICS, metrics=[self.code])


class MetricList(Call, frozen=True, tag="metric_list"):
    """All metrics."""

    zones_of: LongList[Text] = []  # codes of the metrics whose clock changes to return as well
    # Types of CloudEvents that the caller is about to store: refuse a caller whose key doesn't cover all
    # metrics that count them.
    types: LongList[Text] = []
    # How many aggregations the caller's release knows. The answer leaves out metrics with later ones, which
    # the caller couldn't read.
    aggregations: int = FIRST_AGGREGATIONS

    rule = Rule(
        Right.INGEST,
        Right.READ,
        Right.MANAGE,
        Right.ADMIN,
        accounts=Accounts.UNCHECKED,
        metrics=Metrics.UNCHECKED,
    )


# A load has versions, which are known by their codes. Calls of older clients name none: they mean what the
# load has when the call arrives. `found_ns` is when the load was applied or reverted last, as the caller
# knows it. If another call has applied or reverted the load since, the error is CHANGED; -1: that doesn't
# matter.


class LoadCreate(Call, frozen=True, tag="load_create"):
    """Begin a load, whose events are staged.

    With `replaces`: a new version of a load that there may be already. With `replaces` and a code, the
    version is incomplete, and no call applies it, until a call without `replaces` names the code.
    """

    metric_code: Text
    name: Text
    replaces: bool = False
    code: Text = ""  # `loads.version_code`
    mark: Text = ""  # of the load's first version, if this call begins it without a code; "": random

    rule = Rule(Right.MANAGE, metrics=Metrics.ONE)


class _LoadSwitch(Call, frozen=True):
    """Base of the calls that change whether a load counts."""

    metric_code: Text
    name: Text
    code: Text = ""
    found_ns: int = -1
    order: CallOrder = CallOrder()

    rule = Rule(Right.MANAGE, metrics=Metrics.ONE)

    def _change(self) -> Change:
        return Change(KeyPrefix.LOADS, self.name, [self.metric_code], order=self.order)


class LoadApply(_LoadSwitch, frozen=True, tag="load_apply"):
    """Have a version of a load count, in place of the one before; without a code: the newest complete one."""


class LoadRevert(_LoadSwitch, frozen=True, tag="load_revert"):
    """Have a load count no more; with a code: only if that version counts."""


class LoadDiscard(Call, frozen=True, tag="load_discard"):
    """Forget a version and all earlier ones, except the version that counts; without a code: all."""

    metric_code: Text
    name: Text
    code: Text = ""
    found_ns: int = -1

    rule = Rule(Right.MANAGE, metrics=Metrics.ONE)

    def _change(self) -> Change:
        return Change(KeyPrefix.LOADS, self.name, [self.metric_code])


class LoadList(Call, frozen=True, tag="load_list"):
    """Ask for the loads of a metric, the oldest first. Voided events are one without a name."""

    metric_code: Text

    rule = Rule(Right.READ, Right.MANAGE, metrics=Metrics.ONE)


class VoidsOpen(Call, frozen=True, tag="voids_open"):
    """Prepare a metric for voided events.

    The answer has a load without a name, whose `code` takes their copies.
    """

    metric_code: Text

    rule = Rule(Right.MANAGE, accounts=Accounts.UNCHECKED, metrics=Metrics.ONE)


class LoadVersion(Message, frozen=True):
    """A staged version of a load."""

    code: str  # of the metric that has its events
    created_at_ns: int
    is_complete: bool  # whether it has all its events, as far as its creator knows


class LoadInfo(Message, frozen=True):
    """A load."""

    name: str
    metric_code: str
    state: str  # a `loads.LoadState`
    code: str  # of the metric that has the events that count, or counted last; "" if none did
    staged_code: str  # of the metric that has staged events; "" if there are none
    created_at_ns: int
    changed_at_ns: int  # when it was applied or reverted last; 0: never
    versions: list[LoadVersion] = []  # the staged ones, the oldest first


class LoadsResult(Message, frozen=True):
    """The answer to every Load call: the loads concerned."""

    loads: list[LoadInfo]
    recounted: list[str] = []  # for VoidsOpen: the derived metrics from which nothing can be subtracted


class StoreMetric(NodeCall, frozen=True, tag="store_metric"):
    """Have a partition's leader commit the changes of metrics as of a revision.

    The answer is a SourcesKnown.
    """

    partition: int
    revision: int
    code: str = ""  # have the partition count for this metric from now on, if it doesn't yet
    source: int = 0  # the revision of the metric's source, if it counts the events of another metric as well


class MetricBegins(Call, frozen=True, tag="metric_begins"):
    """Ask from which offset on each partition counts for a metric; partitions that don't yet begin now.

    Without a code, ask for nothing but that all totals go by the metrics as of a revision.
    """

    code: Text
    revision: int = 0  # of the coordinator
    # Whether the caller goes by `source_offsets`. Early clients don't; a gateway makes their backfills
    # itself.
    knows_source_offsets: bool = False

    rule = Rule(Right.MANAGE)

    def _check_metrics(self, permissions: Permissions) -> None:
        check_metrics(permissions, [self.code])


class BeginsResult(Message, frozen=True):
    """The answer to MetricBegins: by partition the first offset whose events count."""

    offsets: dict[int, int]
    # For a metric that counts the events of another one as well. By partition, the offset from which on each
    # of them counts by itself, for as long as the source has this revision.
    source_offsets: dict[int, int] = {}
    source_metric: str = ""  # that other one
    source_revision: int = 0


class MetricInfo(Message, frozen=True):
    """A metric in an answer."""

    uid: int
    version: int
    schema: MetricSchema
    zone: ZoneTable | None = None  # the clock changes that its days and periods follow; None unless asked for


class MetricsResult(Message, frozen=True):
    """The answer to every Metric call: the metrics concerned."""

    metrics: list[MetricInfo]
