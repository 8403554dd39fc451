"""Creates, updates, lists and deletes metrics, with transactions on the coordinator keys `metrics/<code>`.

A key's value is a `MetricRecord`. A metric's **uid** is the epoch base plus its key's create revision, which
is known only once the key is written. The stored record therefore contains only the base, and readers add the
key's create revision (`tallymark_runtime.cluster.records.metric_of`). A metric is created in one transaction,
which requires the epoch base to be unchanged, so a uid is never missing or wrong.

Every change is conditional on what was read, so two administrators never overwrite each other: a creation
requires the key to be absent, an update and a deletion require its last revision. After a failed condition
the change is validated again against the new state. If the coordinator can't tell whether a change was made,
the error is retriable, and a retried creation then reports `identical`.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_ingest.definitions import metric_sources
from tallymark_ingest.definitions.features import check_not_drawn
from tallymark_protocol.arithmetic.aggregations import FIRST_AGGREGATIONS
from tallymark_protocol.definitions import metrics as rules
from tallymark_protocol.definitions.features import check_not_overage_or_alerts
from tallymark_protocol.definitions.loads import is_part
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    UnavailableError,
)
from tallymark_protocol.messages import Found, MetricList
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_protocol.model import EventSource, MetricSchema
from tallymark_protocol.periods.zones import data_version
from tallymark_protocol.permissions import check_source, check_types, near_hint
from tallymark_runtime.catalogs.zones import raise_version
from tallymark_runtime.cluster.epochs import read_base
from tallymark_runtime.cluster.late_changes import check_found, created_anew
from tallymark_runtime.cluster.records import (
    METRICS,
    SOURCES,
    UNITS,
    Load,
    Units,
    decimals_of,
    decode_value,
    former_sources_prefix,
    loads_prefix,
    metric_key,
    metric_of,
    scaled_of,
    source_of,
    sources_key,
    units_key,
)
from tallymark_runtime.coordinator.port import (
    Coordinator,
    Delete,
    Get,
    KeyValue,
    Operation,
    Put,
    absent,
    unchanged,
)
from tallymark_runtime.recovery.records import take_regained

_ATTEMPTS_MAX: Final = 8  # attempts at a change with which other changes interfere
_SEALED_MAX: Final = 100  # loads whose records one transaction changes
_NEAR_MAX: Final = 3  # similar codes that an error suggests

Covered = frozenset[str] | None


def _stored(record: rules.MetricRecord, base: int) -> bytes:
    return rules.encode_record(msgspec.structs.replace(record, uid=base))


def _extras(schema: MetricSchema) -> list[Operation]:
    """Return the changes that store extras beside a metric's record, which older releases can't extend."""
    units, source = units_key(schema.code), sources_key(schema.code)
    encode = msgspec.msgpack.encode
    decimals = schema.scaled if schema.decimals is None else schema.decimals
    return [
        Delete(units) if decimals is None else Put(units, encode(Units(decimals, schema.decimals is None))),
        Delete(source) if schema.source is None else Put(source, encode(schema.source)),
    ]


def _without_empty_source(schema: MetricSchema) -> MetricSchema:
    return msgspec.structs.replace(schema, source=None) if schema.source == EventSource() else schema


def _touch(counted: Sequence[KeyValue]) -> list[Operation]:
    """Return writes that change nothing, but make concurrent changes of these metrics fail."""
    return [Put(item.key, item.value) for item in counted]


def _whole(item: KeyValue, extras: Mapping[bytes, KeyValue]) -> rules.MetricRecord:
    """Return the metric under a key, with what lies beside its record.

    `extras` has the items of that by their keys.
    """
    record = metric_of(item)
    code = record.schema.code
    schema = msgspec.structs.replace(
        record.schema,
        decimals=decimals_of(item, extras.get(units_key(code))),
        scaled=scaled_of(item, extras.get(units_key(code))),
        source=source_of(item, extras.get(sources_key(code))),
    )
    return msgspec.structs.replace(record, schema=schema)


def _check_update_of_tracking_metric(old: MetricSchema, new: MetricSchema) -> None:
    """Refuse to change a feature's usage tracking metric, except for its texts and overage thresholds."""
    thresholds = new.thresholds if kind_of(new.code) is MetricKind.OVERAGE else old.thresholds
    if msgspec.structs.replace(old, name=new.name, description=new.description, thresholds=thresholds) != new:
        check_not_overage_or_alerts(
            new.code, "can't change, except for the description and overage thresholds"
        )


def _is_same(one: MetricSchema, other: MetricSchema) -> bool:
    return (
        one.decimals == other.decimals
        and one.source == other.source
        and rules.canonical(one) == rules.canonical(other)
    )


class SourceMetric(NamedTuple):
    """The source metric of a derived metric."""

    metric: str  # "": there is none
    revision: int  # of the source; each change of the metric that counts gives it another one


class MetricsAdmin:
    """Changes and lists metrics. `covered` are the metrics that the caller's key covers; None: all."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        # Leaders must know both revisions before they judge further events.
        self.revision = 0  # of the last change made or read here
        self.sources_revision = 0  # of the last change of a metric's source made here

    async def listed(self, call: MetricList, covered: Covered) -> list[rules.MetricRecord]:
        """Return the metrics that a caller's release can read, without the parts of metrics.

        Raises:
            NotAllowedError: the caller's key doesn't cover all metrics that count the call's `types`.
        """
        records = [record for record in await self.list() if not is_part(record.schema.code)]
        check_types(covered, call.types, [record.schema for record in records])
        return [record for record in records if record.schema.agg_type < call.aggregations]

    async def create(self, schema: MetricSchema, covered: Covered = None) -> rules.MetricRecord:
        """Create a metric.

        Raises:
            InvalidRequestError: the schema breaks a rule.
            NotAllowedError: the caller's key may not set the metric's source.
            AlreadyExistsError: the code is taken; `identical` says whether by an equal schema.
            UnavailableError: other administrators keep deleting and creating the code.
        """
        schema = _without_empty_source(schema)
        record = rules.make_record(0, schema)
        check_not_overage_or_alerts(schema.code, "are created with the feature")
        await self._check_retiring(schema)
        if schema.agg_type >= FIRST_AGGREGATIONS:
            lacks = f"has no {schema.agg_type.name} metrics"
            await check_nodes(self._coordinator, lambda node: node.knows_amounts, lacks, ALL_ROLES)
        if covered is not None and await self._coordinator.get(metric_key(schema.code)) is None:
            check_source(covered, schema.source, None)
        version = data_version()
        if version:
            # Otherwise stores with older time zone data would undo the zone's new clock changes.
            await raise_version(self._coordinator, version)
        key = metric_key(schema.code)
        read_all = [Get(key), Get(units_key(schema.code)), Get(sources_key(schema.code))]
        for _ in range(_ATTEMPTS_MAX):
            read = await read_base(self._coordinator)
            counted = await self._counted(schema)
            change = [Put(key, _stored(record, read.base)), *_extras(schema), *_touch(counted)]
            conditions = [absent(key), read.condition, *map(unchanged, counted)]
            result = await self._coordinator.txn(conditions, change, read_all)
            if result.succeeded:
                self._changed(result.revision, is_source=schema.source is not None)
                return msgspec.structs.replace(record, uid=read.base + result.revision)
            if result.results[0]:
                break
        else:
            raise _contended(schema.code)
        found = _whole(result.results[0][0], _by_key(*result.results[1:]))
        self.revision = max(self.revision, result.results[0][0].mod_revision)
        identical = _is_same(found.schema, schema)
        if identical and await take_regained(self._coordinator, METRICS, schema.code):
            return found
        raise AlreadyExistsError(
            f"the metric {schema.code!r} exists already"
            + (
                ", with the same schema"
                if identical
                else ", with another schema: update it, or choose another code"
            ),
            details={"identical": identical},
        )

    async def update(
        self, schema: MetricSchema, covered: Covered = None, found: Found | None = None
    ) -> rules.MetricRecord:
        """Change a metric's schema; with `found`, only that of this version. An unchanged schema is no error.

        Raises:
            InvalidRequestError: the schema breaks a rule, or the change isn't allowed.
            NotFoundError: no metric has this code.
            UnavailableError: other administrators keep changing the metric, or (CHANGED) it has another
                version.
        """
        rules.validate(schema)
        has_no_source = schema.source == EventSource()
        schema = _without_empty_source(schema)
        key = metric_key(schema.code)
        for _ in range(_ATTEMPTS_MAX):
            item = await self._find(schema.code)
            beside = await self._coordinator.txn(
                [], [Get(units_key(schema.code)), Get(sources_key(schema.code))]
            )
            old = _whole(item, _by_key(*beside.results))
            schema = msgspec.structs.replace(
                schema,
                # Older clients don't know these, and mean no change.
                decimals=old.schema.decimals if schema.decimals is None else schema.decimals,
                scaled=old.schema.scaled if schema.scaled is None else schema.scaled,
                source=old.schema.source if schema.source is None and not has_no_source else schema.source,
            )
            if _is_same(old.schema, schema) and old.schema.scaled == schema.scaled:
                self.revision = max(self.revision, item.mod_revision)
                return old
            check_found(found, old.uid, old.version, f"the metric {schema.code!r}")
            check_source(covered, schema.source, old.schema.source)
            record = rules.update_record(old, schema)
            _check_update_of_tracking_metric(old.schema, schema)
            await self._check_retiring(schema)
            counted = await self._counted(schema)
            stored = _stored(record, old.uid - item.create_revision)
            change = [Put(key, stored), *_extras(schema), *_touch(counted)]
            if old.schema.grace_seconds != schema.grace_seconds:
                metric_sources.check_counted(old.schema, schema, await self._counting(schema.code))
                change += await self._seal_parts(schema)
            if (old.schema.decimals, old.schema.source) != (schema.decimals, schema.source):
                before, now = old.schema.source, schema.source
                if before is not None and before.metric and (now is None or now.metric != before.metric):
                    # Whoever voids an event of that metric finds by this key that it counted here as well.
                    code = schema.code.encode()
                    change.append(Put(former_sources_prefix(before.metric) + code, code))
                if old.schema.decimals != schema.decimals or (
                    now is not None and now.metric and now != before
                ):
                    # Amounts were granted in the units, and for the events, that the metric has.
                    await check_not_drawn(self._coordinator, schema.code)
                counting = await self._counting(schema.code)
                metric_sources.check_counted(old.schema, schema, counting)
                if schema.decimals is not None:
                    units = msgspec.msgpack.encode(Units(schema.decimals))
                    change += [
                        Put(units_key(one.code), units) for one in counting if metric_sources.share_units(one)
                    ]
            result = await self._coordinator.txn([unchanged(item), *map(unchanged, counted)], change)
            if result.succeeded:
                self._changed(result.revision, is_source=old.schema.source != schema.source)
                return record
        raise _contended(schema.code)

    async def _check_retiring(self, schema: MetricSchema) -> None:
        """Refuse retired thresholds while some node couldn't read them. Raises UnavailableError."""
        if schema.has_retired_thresholds:
            await check_nodes(
                self._coordinator, lambda node: node.knows_plans, "can't retire thresholds", ALL_ROLES
            )

    async def _seal_parts(self, schema: MetricSchema) -> list[Operation]:
        """Return the changes that seal a metric's loads like the metric, which has got a grace time.

        Raises:
            InvalidRequestError: it has too many loads for one transaction.
            UnavailableError: some node runs a release that can't seal it.
        """
        await check_nodes(
            self._coordinator,
            lambda node: node.knows_loads,
            "can't add a grace period to an existing metric",
            ALL_ROLES,
        )
        loads = [
            decode_value(Load, item)
            for item in (await self._coordinator.range(loads_prefix(schema.code))).items
        ]
        codes = [code for load in loads for code in load.codes]
        if len(codes) > _SEALED_MAX:
            raise InvalidRequestError(
                f"{schema.code!r} has more than {_SEALED_MAX} loads and staged versions: discard some of "
                "them before you set grace_seconds",
                code=ErrorCode.TOO_LARGE,
            )
        changes: list[Operation] = []
        for code in codes:
            item = await self._coordinator.get(metric_key(code))
            if item is not None:
                part = metric_of(item)
                sealed = msgspec.structs.replace(part.schema, grace_seconds=schema.grace_seconds)
                changed = rules.update_record(part, sealed)
                changes.append(Put(item.key, _stored(changed, part.uid - item.create_revision)))
        return changes

    async def delete(self, code: str, found: Found | None = None) -> rules.MetricRecord:
        """Delete a metric, and return it as it was; with `found`, only the one with this uid.

        Its events stay.

        Raises:
            InvalidRequestError: the code is invalid, or another metric counts this one's events.
            NotFoundError: no metric has this code.
            UnavailableError: other administrators keep changing the metric.
        """
        rules.check_metric_code(code)
        for _ in range(_ATTEMPTS_MAX):
            item = await self._find(code)
            if found is not None and found.uid != metric_of(item).uid:
                raise created_anew(f"the metric {code!r}", ErrorCode.UNKNOWN_METRIC)
            has_source = await self._coordinator.get(sources_key(code)) is not None
            metric_sources.check_counted(metric_of(item).schema, None, await self._counting(code))
            await check_not_drawn(self._coordinator, code)
            result = await self._coordinator.txn(
                [unchanged(item)], [Delete(item.key), Delete(units_key(code)), Delete(sources_key(code))]
            )
            if result.succeeded:
                self._changed(result.revision, is_source=has_source)
                return msgspec.structs.replace(metric_of(item), deleted=True)
        raise _contended(code)

    async def stored(self, code: str) -> rules.MetricRecord | None:
        """Return a metric without its units and source; None if there is no such metric."""
        item = await self._coordinator.get(metric_key(code))
        return None if item is None else metric_of(item)

    async def list(self) -> list[rules.MetricRecord]:
        """Return all metrics, by code."""
        prefixes = (METRICS, UNITS, SOURCES)
        read = await self._coordinator.txn([], [Get(prefix, is_prefix=True) for prefix in prefixes])
        metrics, *extras = read.results
        by_key = _by_key(*extras)
        return [_whole(item, by_key) for item in metrics]

    async def source_of_metric(self, code: str) -> SourceMetric:
        """Return the metric whose events a metric counts as well.

        Raises:
            NotFoundError: there is no such metric.
            UnavailableError: some store runs a release that may begin to lead a partition before it knows
                such a source.
        """
        read = await self._coordinator.txn([], [Get(metric_key(code)), Get(sources_key(code))])
        metrics, sources = read.results
        if not metrics:
            raise NotFoundError(f"there is no metric {code!r}", code=ErrorCode.UNKNOWN_METRIC)
        self.revision = max(self.revision, metrics[0].mod_revision)
        source = source_of(metrics[0], next(iter(sources), None))
        if source is None or not source.metric:
            return SourceMetric("", 0)
        await check_nodes(
            self._coordinator,
            lambda node: node.knows_sources_first,
            "may miss events of derived metrics during a leader change",
            ("store",),
        )
        return SourceMetric(source.metric, sources[0].mod_revision)

    def _changed(self, revision: int, *, is_source: bool) -> None:
        self.revision = max(self.revision, revision)
        if is_source:
            self.sources_revision = max(self.sources_revision, revision)

    async def _counted(self, schema: MetricSchema) -> Sequence[KeyValue]:
        """Check and return the source metric of a schema, if it has one.

        Raises:
            InvalidRequestError: it can't.
            NotFoundError: there is no such metric.
            UnavailableError: some node runs a release that would not count these events.
        """
        if schema.source is None or not schema.source.metric:
            return ()
        code = schema.source.metric
        check_not_overage_or_alerts(code, "can't be the source of a derived metric")
        item = await self._find(code)
        beside = await self._coordinator.txn([], [Get(units_key(code)), Get(sources_key(code))])
        counted = _whole(item, _by_key(*beside.results)).schema
        metric_sources.check_counting(schema, counted)
        others = [other for other in await self._counting(code) if other.code != schema.code]
        metric_sources.check_count(code, len(others))
        await check_nodes(
            self._coordinator, lambda node: node.knows_metric_sources, "doesn't support derived metrics"
        )
        return (item,)

    async def _counting(self, code: str) -> Sequence[MetricSchema]:
        """Return the metrics that count a metric's events as well."""
        sources = (await self._coordinator.range(SOURCES)).items
        if all(decode_value(EventSource, item).metric != code for item in sources):
            return []
        listed = [record.schema for record in await self.list()]
        return [one for one in listed if one.source is not None and one.source.metric == code]

    async def _find(self, code: str) -> KeyValue:
        item = await self._coordinator.get(metric_key(code))
        if item is not None:
            return item
        listed = await self._coordinator.range(METRICS)
        codes = [other.key[len(METRICS) :].decode("ascii", "replace") for other in listed.items]
        near = difflib.get_close_matches(code, codes, n=_NEAR_MAX)
        raise NotFoundError(
            f"there is no metric {code!r}{near_hint(near)}",
            code=ErrorCode.UNKNOWN_METRIC,
            details={"near": near},
        )


def _by_key(*found: Sequence[KeyValue]) -> dict[bytes, KeyValue]:
    return {item.key: item for items in found for item in items}


def _contended(code: str) -> UnavailableError:
    return UnavailableError(f"the metric {code!r} is being changed by another administrator at the same time")
