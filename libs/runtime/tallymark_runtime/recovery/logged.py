"""The definitions and erasures in the stores' logs, and the keys that hand them to a recovery. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from tallymark_protocol import limits
from tallymark_protocol.definitions.features import FeatureRecord, decode_feature, encode_feature
from tallymark_protocol.definitions.metrics import MetricRecord, Part, decode_record, encode_record
from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.catalogs.erasures import packs_of, unpack
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import KeyValue, Put
from tallymark_runtime.recovery.records import LOGGED

_METRICS: Final = LOGGED + b"metrics/"
_FEATURES: Final = LOGGED + b"features/"
_PLANS: Final = LOGGED + b"plans/"
_ERASED: Final = LOGGED + b"erased/"
_PACKED: Final = LOGGED + b"packed_erased/"
_FILED: Final = LOGGED + b"filed/"


def age_of(record: MetricRecord | FeatureRecord) -> tuple[int, bool, int]:
    """Return what orders the records of one code. A metric's deletion has the number of its last version."""
    return record.uid, record.deleted, record.version


class Logged:
    """The newest records that some logs have.

    Attributes:
        metrics: by code; deletions too.
        features: by code; deletions too.
        plans: by code and version.
        erased: the numbers of accounts.
        filed: by account, when a filed erasure was requested.
    """

    def __init__(self, items: Iterable[KeyValue] = ()) -> None:
        """Begin with the keys that the `puts` of all stores have made. Other keys are ignored."""
        self.metrics: dict[str, MetricRecord] = {}
        self.features: dict[str, FeatureRecord] = {}
        self.plans: dict[tuple[str, int], PlanRecord] = {}
        self.erased: set[int] = set()
        self.filed: dict[int, int] = {}
        for item in items:
            if item.key.startswith(_METRICS):
                self._keep_metric(decode_record(item.value))
            elif item.key.startswith(_FEATURES):
                self.add_feature(decode_feature(item.value))
            elif item.key.startswith(_PLANS):
                self.add_plan(decode_value(PlanRecord, item))
            elif item.key.startswith(_ERASED):
                self.erased.add(int(item.key.removeprefix(_ERASED)))
            elif item.key.startswith(_PACKED):
                self.erased.update(unpack(item.value)[0])
            elif item.key.startswith(_FILED):
                self.filed.update(zip(*unpack(item.value), strict=True))

    def add_metric(self, record: MetricRecord) -> None:
        """Take a metric's record of a log, without what only holds in that log."""
        parts = [Part(one.uid, one.name, one.subtracts) for one in record.parts if _counts(one)]
        self._keep_metric(msgspec.structs.replace(record, parts=parts, zone_from_ns=None))

    def _keep_metric(self, record: MetricRecord) -> None:
        code = record.schema.code
        self.metrics[code] = max(self.metrics.get(code, record), record, key=age_of)

    def add_feature(self, record: FeatureRecord) -> None:
        """Take a feature's record."""
        code = record.feature.code
        self.features[code] = max(self.features.get(code, record), record, key=age_of)

    def add_plan(self, record: PlanRecord) -> None:
        """Take a version of a plan."""
        self.plans[record.plan.code, record.plan.version] = record

    def puts(self) -> list[Put]:
        """Return the changes that hand all of it to the recovery.

        Stores with the same record write the same key.
        """
        return [
            *(Put(_METRICS + b"%d/%d/%d" % age_of(one), encode_record(one)) for one in self.metrics.values()),
            *(
                Put(_FEATURES + b"%d/%d/%d" % age_of(one), encode_feature(one))
                for one in self.features.values()
            ),
            *(
                Put(_PLANS + f"{code}/{version}".encode(), msgspec.msgpack.encode(one))
                for (code, version), one in self.plans.items()
            ),
            *self._erasure_puts(),
        ]

    @property
    def may_pack(self) -> bool:
        """Whether the erasures show that no node of release 0.2.0 is left, which would miss packed ones."""
        return bool(self.filed) or len(self.erased) > limits.ERASURES_MAX

    def _erasure_puts(self) -> list[Put]:
        if not self.may_pack:
            return [Put(_ERASED + b"%d" % account, b"") for account in sorted(self.erased)]
        unfiled = dict.fromkeys(self.erased - self.filed.keys(), 0)
        return [
            Put(prefix + name, data)
            for prefix, requested in ((_PACKED, unfiled), (_FILED, self.filed))
            for name, data in packs_of(requested, requested)
        ]


def _counts(part: Part) -> bool:
    return part.spans[-1:] == [TIME_END_NS]
