"""Keeps the time zone transitions of metrics at the newest time zone data that any node in the cluster has.

A metric's record carries the transitions of its time zone. Governments change the rules, and the updated
`tzdata` package reaches the nodes at different times. The coordinator therefore stores

    zone_data              `ZoneData`: the newest version seen on any node; absent until the first metric is
                           created

Before a node writes transitions into a metric's record, it raises this version to that of its own data. A
node writes only while its version equals the cluster's, so an older package never reverts the changes of a
newer package.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from tallymark_framing.turns import Turns
from tallymark_protocol.definitions.metrics import MetricRecord, encode_record, update_zone
from tallymark_protocol.errors import InvalidRequestError, TallymarkError, UnavailableError
from tallymark_protocol.periods.boundaries import period_of
from tallymark_protocol.periods.zones import ZoneTable, data_version, transitions, with_past
from tallymark_runtime.catalogs.metrics import MetricCatalog
from tallymark_runtime.cluster.records import decode_value, metric_key, metric_of
from tallymark_runtime.coordinator import Compare, Coordinator, KeyValue, Put, as_read, unchanged

_log = logging.getLogger(__name__)

ZONE_DATA: Final = b"zone_data"
INTERVAL_S: Final = 1.0  # between two looks for changed metrics; such a look costs nothing
_ATTEMPTS_MAX: Final = 8  # to write a record that other nodes keep changing
_SEALING_AHEAD_NS: Final = 86_400 * 10**9


class ZoneData(msgspec.Struct, frozen=True):
    """The time zone data that the metrics of a cluster follow."""

    version: str  # `zones.data_version`


async def raise_version(coordinator: Coordinator, version: str) -> Compare | None:
    """Have the cluster follow time zone data of a version, unless it follows a later one.

    Returns:
        The condition that the cluster still follows this version; None where it follows a later one.

    Raises:
        UnavailableError: the coordinator can't be reached, or others keep raising the version.
    """
    for _ in range(_ATTEMPTS_MAX):
        item = await coordinator.get(ZONE_DATA)
        condition = as_read(ZONE_DATA, item)
        if item is not None:
            known = decode_value(ZoneData, item).version
            if known >= version:
                return condition if known == version else None
        await coordinator.txn([condition], [Put(ZONE_DATA, msgspec.msgpack.encode(ZoneData(version)))])
    raise UnavailableError("other nodes are updating the time zone data version concurrently")


def keep_sealed(record: MetricRecord, table: ZoneTable, now_ns: int) -> ZoneTable:
    """Return a zone's new clock changes for a metric whose sealed billing periods keep their bounds.

    A sealed total stands on an invoice. If its period ended an hour earlier by the new clocks, that hour
    would be in the next invoice once more; so the next period begins where the sealed one ended.
    """
    schema = record.schema
    if schema.grace_seconds is None or table == record.zone:
        return table
    # Log times of partitions may be ahead of this clock; a period that is sealed within a day keeps its
    # bounds as well.
    open_ns = max(now_ns + _SEALING_AHEAD_NS - schema.grace_seconds * 10**9, 0)
    period = period_of(open_ns, schema.period_type, schema.billing_cycle_day, record.zone)
    return with_past(table, record.zone, period.start_ns // 10**9)


class ZoneKeeper:
    """Writes this node's clock changes into the records of metrics that have others.

    Every store of a cluster runs one; a record is changed once, as each change requires the record as it was
    read.

    Args:
        coordinator: where the records are.
        catalog: follows them.
        is_ready: whether metrics may get other clock changes; asked before each look.
        version_of: tells the version of this node's time zone data; "": not known, and nothing is written.
        table_of: looks up a zone's clock changes in that data.
        now_ns: tells the time since 1970.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        catalog: MetricCatalog,
        is_ready: Callable[[], bool],
        now_ns: Callable[[], int],
        *,
        version_of: Callable[[], str] = data_version,
        table_of: Callable[[str], ZoneTable] = transitions,
    ) -> None:
        self._coordinator = coordinator
        self._catalog = catalog
        self._is_ready = is_ready
        self._now_ns = now_ns
        self._version_of = version_of
        self._table_of = table_of
        # Of the catalog: its metrics had the clock changes that they should have.
        self._checked_revision = -1

    async def run(self) -> None:
        """Look at every change of a metric, until the task is cancelled."""
        while True:
            try:
                await self.check()
            except TallymarkError as error:
                _log.warning("can't update the time zone transitions of metrics: %s", error)
            await asyncio.sleep(INTERVAL_S)

    async def check(self) -> None:
        """Bring changed metrics to this node's time zone data, unless the cluster follows later data.

        Raises:
            TallymarkError: the coordinator can't be reached, or what it has makes no sense.
        """
        revision = self._catalog.revision
        if revision == self._checked_revision or not self._is_ready():
            return
        version = self._version_of()
        condition = await raise_version(self._coordinator, version) if version else None
        if condition is not None:
            tables = await self._tables()
            if self._version_of() != version:
                return  # the package is being replaced at this moment
            if not await self._write_all(tables, condition, version):
                return
        self._checked_revision = revision

    async def _tables(self) -> dict[str, ZoneTable | None]:
        """Look up the clock changes of all zones that metrics have; None for a zone that the data lacks."""
        tables: dict[str, ZoneTable | None] = {}
        for name in sorted({record.schema.time_zone for record in self._catalog.all()}):
            tables[name] = self._read(name)
            await Turns().step()  # reading a time zone takes a millisecond or two
        return tables

    async def _write_all(
        self, tables: Mapping[str, ZoneTable | None], condition: Compare, version: str
    ) -> bool:
        """Write clock changes into the metrics that have others.

        Returns False if another node has changed one of the metrics meanwhile.
        """
        is_done, turns = True, Turns()
        for code in [record.schema.code for record in self._catalog.all()]:
            await turns.step()
            record, item = self._catalog.get(code), self._catalog.item(metric_key(code))
            if record is None or item is None:
                continue  # it was deleted meanwhile
            table = tables.get(record.schema.time_zone)
            if table is not None:
                table = keep_sealed(record, table, self._now_ns())
            if table is not None and table != record.zone:
                is_done &= await self._write(item, table, condition, version)
        return is_done

    def _read(self, name: str) -> ZoneTable | None:
        try:
            return self._table_of(name)
        except InvalidRequestError as error:
            _log.warning("metrics keep their current time zone transitions: %s", error)
            return None

    async def _write(self, item: KeyValue, table: ZoneTable, condition: Compare, version: str) -> bool:
        """Change a metric's record. Return whether it and the cluster's version were as known here."""
        record = metric_of(item)
        changed = update_zone(record, table)
        stored = encode_record(msgspec.structs.replace(changed, uid=record.uid - item.create_revision))
        result = await self._coordinator.txn([unchanged(item), condition], [Put(item.key, stored)])
        if result.succeeded:
            _log.info(
                "the metric %s uses the transitions of %s from time zone data %s",
                record.schema.code,
                table.name,
                version,
            )
        return result.succeeded
