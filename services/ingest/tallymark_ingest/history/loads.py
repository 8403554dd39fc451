"""Changes loads, with transactions on the coordinator keys `loads/<code>/<name>`.

Each version of a load stores its events in an internal metric. The record of the target metric lists which
internal metrics count for it, so one transaction applies or reverts a load of any size, or replaces its old
version with a new one. `load_versions` decides which versions a load has after a change.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

import msgspec

from tallymark_ingest.cluster.node_releases import ALL_ROLES, check_nodes
from tallymark_ingest.history import load_versions
from tallymark_ingest.history.load_versions import Step
from tallymark_protocol import limits
from tallymark_protocol.definitions.loads import (
    MARK_DIGITS,
    LoadState,
    check_load_name,
    check_version_code,
    is_part,
    part_prefix,
    part_record,
    version_code,
    with_parts,
)
from tallymark_protocol.definitions.metrics import (
    MetricRecord,
    Part,
    check_metric_code,
    encode_record,
    update_record,
)
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    LoadApply,
    LoadCreate,
    LoadDiscard,
    LoadInfo,
    LoadRevert,
    LoadsResult,
    LoadVersion,
)
from tallymark_protocol.metric_kinds import is_internal
from tallymark_protocol.model import EventSource, MetricSchema
from tallymark_runtime.cluster.epochs import read_base
from tallymark_runtime.cluster.late_changes import changed
from tallymark_runtime.cluster.records import (
    SOURCES,
    Load,
    StagedVersion,
    decode_value,
    former_sources_prefix,
    load_key,
    loads_prefix,
    metric_key,
    metric_of,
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
    as_read,
    unchanged,
)
from tallymark_runtime.system.clock import Clock

_ATTEMPTS_MAX: Final = 8  # attempts at a change with which other changes interfere
_TOGETHER: Final = 50  # parts that one transaction changes
_VOIDS: Final = ""  # the name of the load that has voided events


class LoadAdmin:
    """Changes and lists loads.

    Attributes:
        revision: of the last change of what counts that was made or found here; partitions have to learn of
            it.
    """

    def __init__(self, coordinator: Coordinator, clock: Clock, rng: random.Random) -> None:
        self._coordinator = coordinator
        self._clock = clock
        self._rng = rng
        self.revision = 0

    async def create(self, call: LoadCreate) -> LoadsResult:
        """Begin a version of a load, or declare a version complete."""
        return await self._change(call, self._create)

    async def apply(self, call: LoadApply) -> LoadsResult:
        """Have a version of a load count."""
        return await self._change(call, self._apply)

    async def revert(self, call: LoadRevert) -> LoadsResult:
        """Have a load count no longer."""
        return await self._change(call, self._revert)

    async def discard(self, call: LoadDiscard) -> LoadsResult:
        """Delete a load, or one of its versions."""
        return await self._change(call, self._discard)

    async def open_voids(self, code: str) -> LoadsResult:
        """Let a metric have voided events, and also those of its derived metrics that can subtract."""
        _check_has_loads(code)
        derived = await self.derived_metrics(code)
        codes = [code, *(one for one, schema in derived.items() if schema.aggregation.subtracts)]
        opened = [await _repeat(one, partial(self._open_voids, one)) for one in codes]
        for one in codes:
            await self._follow(one)
        return LoadsResult(opened, [one for one in derived if one not in codes])

    async def _change[C: (LoadCreate, LoadApply, LoadRevert, LoadDiscard)](
        self, call: C, attempt: Callable[[C], Awaitable[LoadInfo | None]]
    ) -> LoadsResult:
        _check_has_loads(call.metric_code)
        check_load_name(call.name)
        return LoadsResult([await _repeat(call.metric_code, partial(attempt, call))])

    async def note_metric(self, code: str) -> None:
        """Have `revision` cover the changes that other gateways have made to a metric's loads."""
        if (item := await self._coordinator.get(metric_key(code))) is not None:
            self.revision = max(self.revision, item.mod_revision)

    async def derived_metrics(self, code: str) -> dict[str, MetricSchema]:
        """Return the metrics that count a metric's events as well, or once did."""
        found = await self._counting(code)
        former = former_sources_prefix(code)
        for item in (await self._coordinator.range(former)).items:
            other = item.key.removeprefix(former).decode()
            metric = await self._coordinator.get(metric_key(other))
            if other != code and metric is not None:
                found.setdefault(other, metric_of(metric).schema)
        return found

    async def _counting(self, code: str) -> dict[str, MetricSchema]:
        """Return the metrics that count a metric's events as well."""
        found = {}
        for item in (await self._coordinator.range(SOURCES)).items:
            other = item.key.removeprefix(SOURCES).decode()
            if decode_value(EventSource, item).metric == code:
                metric = await self._coordinator.get(metric_key(other))
                if metric is not None:
                    found[other] = metric_of(metric).schema
        return found

    async def loads_of(self, code: str) -> list[LoadInfo]:
        """Return the loads of a metric, the oldest first, and that of its voided events.

        Raises NotFoundError.
        """
        metric, items = await self._read(code)
        found = [_info(metric_of(metric), decode_value(Load, item)) for item in items.values()]
        return sorted(found, key=lambda load: (load.created_at_ns, load.name))

    # ------------------------------------------------------------ changes; None: try again

    async def _create(self, call: LoadCreate) -> LoadInfo | None:
        code, name = call.metric_code, call.name
        metric, items = await self._read(code)
        record = metric_of(metric)
        item = items.get(name)
        old = None if item is None else decode_value(Load, item)
        if call.code and not call.replaces:
            return await self._complete(metric, _found(items, code, name), call.code)
        if call.mark:
            check_version_code(code, version_code(code, call.mark))
        if call.code:
            check_version_code(code, call.code)
            if old is not None and call.code in old.codes:
                return _info(record, old, call.code)  # this very call was made before
        if old is not None and not call.replaces:
            if old.staged_code:
                return _info(record, old, old.staged_code)
            if old.code:
                raise AlreadyExistsError(
                    f"the load {name!r} of {code!r} was applied already: replace it (--replace, "
                    "replace=True), or choose another name for "
                    "further usage"
                )
        if item is None and len(items) >= limits.PARTS_MAX:
            raise InvalidRequestError(
                f"{code!r} has {limits.PARTS_MAX} loads already: discard some of them",
                code=ErrorCode.TOO_LARGE,
            )
        await check_nodes(
            self._coordinator, lambda node: node.knows_loads, "doesn't support loads", ALL_ROLES
        )
        read = await read_base(self._coordinator)
        part = call.code or version_code(code, call.mark or f"{self._rng.getrandbits(64):0{MARK_DIGITS}x}")
        units = await self._coordinator.get(units_key(code))
        now_ns = self._clock.now_ns()
        step = load_versions.begun(
            old or Load(name, now_ns, record.uid), StagedVersion(part, now_ns, is_complete=not call.code)
        )
        assert step.load is not None, "the load has a version"
        change: list[Operation] = [
            Put(metric_key(part), encode_record(part_record(record.schema, part, read.base))),
            Put(load_key(code, name), msgspec.msgpack.encode(step.load)),
            *_without(step.ended),
        ]
        if units is not None:
            change.append(Put(units_key(part), units.value))
        present = item or await self._coordinator.get(load_key(code, name))
        if present is not None and item is None and decode_value(Load, present).metric_uid == record.uid:
            return None
        known = as_read(load_key(code, name), present)
        conditions = [absent(metric_key(part)), read.condition, unchanged(metric), known]
        if not (await self._coordinator.txn(conditions, change)).succeeded:
            return None
        return _info(record, step.load, part)

    async def _complete(self, metric: KeyValue, item: KeyValue, version: str) -> LoadInfo | None:
        """Say that a version has all its events."""
        load = decode_value(Load, item)
        changed = load_versions.completed(load, version)
        if changed != load:
            put = Put(item.key, msgspec.msgpack.encode(changed))
            if not (await self._coordinator.txn([unchanged(item)], [put])).succeeded:
                return None
        return _info(metric_of(metric), changed, version)

    async def _open_voids(self, code: str) -> LoadInfo | None:
        """Have the copies of voided events subtracted.

        They are a load without a name, which is applied before it has any.
        """
        metric, items = await self._read(code)
        record = metric_of(metric)
        if not record.schema.aggregation.subtracts:
            raise InvalidRequestError(
                f"{code!r} is neither a count nor a sum: nothing can be subtracted from it",
                code=ErrorCode.INVALID_SCHEMA,
            )
        if _VOIDS not in items:
            try:
                if await self._create(LoadCreate(code, _VOIDS)) is None:
                    return None
            except AlreadyExistsError:
                return None  # another call has opened the load meanwhile
        return await self._apply(LoadApply(code, _VOIDS))

    async def _apply(self, call: LoadApply) -> LoadInfo | None:
        metric, items = await self._read(call.metric_code)
        record, item = metric_of(metric), _found(items, call.metric_code, call.name)
        load = decode_value(Load, item)
        version = load_versions.to_apply(load, call.code)
        if version == load.code and _counts(record, load):
            self.revision = max(self.revision, metric.mod_revision)
            return _info(record, load, version)
        _check_found(call, load)
        part = await self._coordinator.get(metric_key(version))
        if part is None:
            return None  # another call has discarded it
        parts = [one for one in record.parts if one.name != call.name]
        parts.append(Part(metric_of(part).uid, call.name, subtracts=call.name == _VOIDS))
        return await self._switch(
            metric, item, load_versions.applied(load, version, self._clock.now_ns()), parts
        )

    async def _revert(self, call: LoadRevert) -> LoadInfo | None:
        metric, items = await self._read(call.metric_code)
        record, item = metric_of(metric), _found(items, call.metric_code, call.name)
        load = decode_value(Load, item)
        load_versions.check_applied(load, call.code)
        if not _counts(record, load):
            self.revision = max(self.revision, metric.mod_revision)
            return _info(record, load)
        _check_found(call, load)
        parts = [part for part in record.parts if part.name != call.name]
        changed = load_versions.switched(load, self._clock.now_ns(), code=load.code)
        return await self._switch(metric, item, Step(changed), parts)

    async def _switch(
        self, metric: KeyValue, item: KeyValue, step: Step, parts: list[Part]
    ) -> LoadInfo | None:
        """Store which parts count for a metric from now on, and what became of a load."""
        assert step.load is not None, "a load that was applied stays"
        record = metric_of(metric)
        changed = with_parts(record, parts)
        stored = msgspec.structs.replace(changed, uid=record.uid - metric.create_revision)
        change = [
            Put(metric.key, encode_record(stored)),
            Put(item.key, msgspec.msgpack.encode(step.load)),
            *_without(step.ended),
        ]
        result = await self._coordinator.txn([unchanged(metric), unchanged(item)], change)
        if not result.succeeded:
            return None
        self.revision = max(self.revision, result.revision)
        return _info(changed, step.load, step.load.code)

    async def _discard(self, call: LoadDiscard) -> LoadInfo | None:
        metric, items = await self._read(call.metric_code)
        record, item = metric_of(metric), _found(items, call.metric_code, call.name)
        load = decode_value(Load, item)
        step = load_versions.discarded(load, call.code, counts=_counts(record, load))
        _check_found(call, load)
        kept = Delete(item.key) if step.load is None else Put(item.key, msgspec.msgpack.encode(step.load))
        result = await self._coordinator.txn(
            [unchanged(metric), unchanged(item)], [kept, *_without(step.ended)]
        )
        return _info(record, load) if result.succeeded else None

    # ------------------------------------------------------------ reading

    async def _read(self, code: str) -> tuple[KeyValue, dict[str, KeyValue]]:
        """Return a metric, and its loads by name. Raises NotFoundError."""
        read = await self._coordinator.txn(
            [], [Get(metric_key(code)), Get(loads_prefix(code), is_prefix=True)]
        )
        metrics, items = read.results
        if not metrics or is_part(code):
            raise NotFoundError(f"there is no metric {code!r}", code=ErrorCode.UNKNOWN_METRIC)
        uid = metric_of(metrics[0]).uid
        loads = {decode_value(Load, item).name: item for item in items}
        return metrics[0], {
            name: item for name, item in loads.items() if decode_value(Load, item).metric_uid == uid
        }

    async def follow(self, code: str) -> None:
        """Give a metric's parts the dimension values, retention and units that the metric has now.

        The metrics that count its events have their units from it, and so do their parts.

        Raises:
            UnavailableError: other administrators keep changing them.
        """
        for one in (code, *await self._counting(code)):
            await self._follow(one)

    async def _follow(self, code: str) -> None:
        for _ in range(_ATTEMPTS_MAX):
            parts = part_prefix(code)
            read = await self._coordinator.txn(
                [],
                [
                    Get(metric_key(code)),
                    Get(units_key(code)),
                    Get(metric_key(parts), is_prefix=True),
                    Get(units_key(parts), is_prefix=True),
                    Get(loads_prefix(code), is_prefix=True),
                ],
            )
            metrics, units, items, known, loads = read.results
            if not metrics:
                return
            record = metric_of(metrics[0])
            schema = record.schema
            # A deleted metric of this name may have left parts behind.
            own = {
                part
                for load in (decode_value(Load, item) for item in loads)
                if load.metric_uid == record.uid
                for part in load.codes
            }
            units_of = {item.key: item.value for item in known}
            behind: list[tuple[KeyValue, Put]] = []
            for item in items:
                part = metric_of(item)
                if part.schema.code not in own:
                    continue
                if units and units_of.get(units_key(part.schema.code)) != units[0].value:
                    behind.append((item, Put(units_key(part.schema.code), units[0].value)))
                wanted = msgspec.structs.replace(
                    part.schema, filters=schema.filters, retain_raw_days=schema.retain_raw_days
                )
                if wanted != part.schema:
                    stored = msgspec.structs.replace(
                        update_record(part, wanted), uid=part.uid - item.create_revision
                    )
                    behind.append((item, Put(item.key, encode_record(stored))))
            if not behind:
                return
            for first in range(0, len(behind), _TOGETHER):
                some = behind[first : first + _TOGETHER]
                done = await self._coordinator.txn(
                    [unchanged(item) for item, _ in some], [change for _, change in some]
                )
                self.revision = max(self.revision, done.revision)
        raise UnavailableError(f"the loads of {code!r} are being changed by another administrator: try again")

    async def forget(self, code: str) -> None:
        """Delete the loads of a metric that was deleted."""
        for item in (await self._coordinator.range(loads_prefix(code))).items:
            change = [Delete(item.key), *_without(decode_value(Load, item).codes)]
            await self._coordinator.txn([absent(metric_key(code)), unchanged(item)], change)


def _check_has_loads(code: str) -> None:
    check_metric_code(code)
    if is_internal(code):
        raise InvalidRequestError(
            f"{code!r} is an internal metric: it has no loads, and its events can't be changed"
        )


async def _repeat(code: str, attempt: Callable[[], Awaitable[LoadInfo | None]]) -> LoadInfo:
    """Carry out a change of a metric's load, again where another change interferes."""
    for _ in range(_ATTEMPTS_MAX):
        if (found := await attempt()) is not None:
            return found
    raise UnavailableError(f"the metric {code!r} is being changed by another administrator at the same time")


def _counts(record: MetricRecord, load: Load) -> bool:
    return any(part.name == load.name for part in record.parts)


def _check_found(call: LoadApply | LoadRevert | LoadDiscard, load: Load) -> None:
    """Refuse a call whose caller knows the load as it was before another call applied or reverted it."""
    if call.found_ns not in (-1, load.changed_ns):
        raise changed(f"the load {load.name!r}", "was applied or reverted by another call")


def _info(record: MetricRecord, load: Load, version: str = "") -> LoadInfo:
    """Return what callers are told of a load.

    The answer to a call about one version names no other as `staged_code`.
    """
    if _counts(record, load):
        state = LoadState.APPLIED
    else:
        state = LoadState.REVERTED if load.code else LoadState.STAGED
    staged = load.staged_code
    if version:
        staged = "" if version == load.code else version
    elif not staged and not load.code and load.staged:
        staged = load.staged[-1].code  # early clients ask about it
    return LoadInfo(
        load.name,
        record.schema.code,
        state.value,
        load.code,
        staged,
        load.created_ns,
        load.changed_ns,
        [LoadVersion(one.code, one.created_ns, one.is_complete) for one in load.staged],
    )


def _found(items: dict[str, KeyValue], code: str, name: str) -> KeyValue:
    if name not in items:
        raise NotFoundError(f"the metric {code!r} has no load {name!r}")
    return items[name]


def _without(codes: Iterable[str]) -> list[Operation]:
    """Return the changes that delete the hidden metrics of parts."""
    return [Delete(key) for code in codes for key in (metric_key(code), units_key(code))]
