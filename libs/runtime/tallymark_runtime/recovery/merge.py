"""Makes the records of a recovered coordinator from the newest known state and from the logs. Pure.

A store's copy has every acknowledged change. The logs add the changes that reached a leader before any copy,
and, if no store has a copy, what came after the snapshot of etcd. Whatever comes back incomplete, or not at
all, gets a note.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from tallymark_protocol.definitions.features import (
    DefaultPlan,
    FeatureRecord,
    encode_feature,
    grants_schema,
    overage_and_alert_schemas,
)
from tallymark_protocol.definitions.metrics import MetricRecord, encode_record, make_record
from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.metric_kinds import is_internal
from tallymark_protocol.model import Plan
from tallymark_runtime.auth.access import KEYS, REQUIRED, SECRETS, Required
from tallymark_runtime.catalogs.plans import PLANS, PLANS_VERSION, PlanVersions, floor_value, plan_key
from tallymark_runtime.cluster.records import (
    CLUSTER,
    FEATURES,
    METRICS,
    SENDERS,
    Cluster,
    Load,
    decode_value,
    feature_key,
    feature_of,
    load_key,
    loads_prefix,
    metric_key,
    metric_of,
    sources_key,
    units_key,
)
from tallymark_runtime.coordinator import KeyValue
from tallymark_runtime.recovery.encryption import SENDER_STATES, WEBHOOKS, is_unreadable
from tallymark_runtime.recovery.erased import has_filed, requested_in, with_erasures, with_filed
from tallymark_runtime.recovery.logged import Logged, age_of
from tallymark_runtime.recovery.records import KeyChoice

PAUSED: Final = "etcd's state was recovered: check the recovery's notes, then resume the sender"
_SKIPPED_VERSIONS: Final = 10_000  # far more than a plan gets without a subscriber to any of them
_WEBHOOK_TOTAL: Final = b"webhook_total"
_OF_WEBHOOK: Final = (b"webhook_progress/", b"webhook_dead/", b"webhook_redeliver/")
_WHY_LOST: Final = "the stores had no cluster secret for its secret, or have another one now"


class Merge:
    """The records of a recovered coordinator. Call the methods in the order in which they stand.

    Args:
        items: the newest known state.
        now_ns: stands for the times that are lost.

    Attributes:
        notes: sentences for the operator.
    """

    def __init__(self, items: Iterable[KeyValue], now_ns: int) -> None:
        self.notes: list[str] = []
        self._items = {item.key: item for item in items}
        self._now_ns = now_ns
        self._revision = max((item.mod_revision for item in self._items.values()), default=0) + 1

    @property
    def items(self) -> list[KeyValue]:
        """The records, by key."""
        return self._under(b"")

    def _under(self, prefix: bytes) -> list[KeyValue]:
        return [self._items[key] for key in sorted(self._items) if key.startswith(prefix)]

    def _created(self, key: bytes) -> int:
        return self._items[key].create_revision if key in self._items else self._revision

    def _put(self, key: bytes, value: bytes) -> None:
        self._items[key] = KeyValue(key, value, self._created(key), self._revision, 1)

    def _drop(self, *keys: bytes, prefix: bytes | None = None) -> None:
        for key in (*keys, *(item.key for item in ([] if prefix is None else self._under(prefix)))):
            self._items.pop(key, None)

    # ------------------------------------------------------------ the logs

    def take_logged(self, logged: Logged, newest_uid: int) -> None:
        """Take what the logs have beyond the state.

        A uid up to `newest_uid` that the state lacks was deleted.
        """
        metrics = [one for _, one in sorted(logged.metrics.items()) if self._take_metric(one, newest_uid)]
        features = [one for _, one in sorted(logged.features.items()) if self._take_feature(one, newest_uid)]
        codes = {(one := metric_of(item)).uid: one.schema.code for item in self._under(METRICS)}
        for metric in metrics:
            self._complete_loads(metric, codes)
        for feature in features:
            self._complete_feature(feature, codes)
        self._take_plans(logged)

    def _take_metric(self, record: MetricRecord, newest_uid: int) -> bool:
        """Return whether the metric has got a newer version."""
        code, key = record.schema.code, metric_key(record.schema.code)
        known = metric_of(self._items[key]) if key in self._items else None
        if record.uid <= newest_uid if known is None else age_of(record) <= age_of(known):
            return False
        is_new = known is None or known.uid != record.uid
        if record.deleted or is_new:
            self._drop(key, units_key(code), sources_key(code), prefix=loads_prefix(code))
        if record.deleted:
            return False
        self._put_metric(record)
        if not is_internal(code):
            lacks = "has no decimals and no source" if is_new else "may have other decimals or another source"
            self.notes.append(
                f"the metric {code!r} came back from the logs with its usage, but {lacks}: set them before "
                "you send events"
            )
        return True

    def _put_metric(self, record: MetricRecord) -> None:
        key = metric_key(record.schema.code)
        self._put(key, encode_record(msgspec.structs.replace(record, uid=record.uid - self._created(key))))

    def _take_feature(self, record: FeatureRecord, newest_uid: int) -> bool:
        """Return whether the feature has got a newer version."""
        key = feature_key(record.feature.code)
        known = feature_of(self._items[key]) if key in self._items else None
        if record.uid <= newest_uid if known is None else age_of(record) <= age_of(known):
            return False
        if record.deleted:
            self._drop(key)
            return False
        self._put(key, encode_feature(msgspec.structs.replace(record, uid=record.uid - self._created(key))))
        return True

    def _complete_loads(self, metric: MetricRecord, codes: dict[int, str]) -> None:
        """Give each load that counts for a metric the record by which it is listed and reverted."""
        for part in metric.parts:
            if not part.name or part.uid not in codes:
                continue
            key, code = load_key(metric.schema.code, part.name), codes[part.uid]
            if key not in self._items or decode_value(Load, self._items[key]).code != code:
                load = Load(part.name, self._now_ns, metric.uid, code, changed_ns=self._now_ns)
                self._put(key, msgspec.msgpack.encode(load))

    def _complete_feature(self, record: FeatureRecord, codes: dict[int, str]) -> None:
        """Make the feature's own metrics that no log has, because they have no events."""
        feature = record.feature
        schemas = (grants_schema(feature, None), *overage_and_alert_schemas(feature, None))
        for uid, schema in zip((record.uid, *(record.tracking_uids or ())), schemas, strict=False):
            if uid not in codes:
                self._put_metric(make_record(uid, schema))
        self.notes += [
            f"the metric {draw.metric!r} had no events, and is lost: create it again, then update the "
            f"feature {feature.code!r}"
            for uid, draw in zip(record.metrics, feature.draws, strict=True)
            if uid not in codes
        ]

    def _take_plans(self, logged: Logged) -> None:
        known = PlanVersions(self._under(PLANS))
        defaults = self._default_plans()
        newest: dict[str, int] = {}
        for (code, version), record in sorted((defaults | logged.plans).items()):
            if version > known.last_version(code):
                self._put(plan_key(code, version), msgspec.msgpack.encode(record))
                self._put(PLANS_VERSION, floor_value(known.floor))
                newest[code] = version
        for code, version in newest.items():
            lacks = "" if (code, version) in logged.plans else ", with its allowances alone"
            self.notes.append(
                f"the plan {code!r} came back from the logs at version {version}{lacks}: repeat its later "
                "changes, if it had any"
            )

    def _default_plans(self) -> dict[tuple[str, int], PlanRecord]:
        """Return the versions of default plans that the features' records name, as far as these tell."""
        found: dict[tuple[str, int], PlanRecord] = {}
        for record in map(feature_of, self._under(FEATURES)):
            default: DefaultPlan | None = record.plan
            if default is not None:
                empty = Plan(default.code, {}, group=default.group, default=True, version=default.version)
                version = found.setdefault((default.code, default.version), PlanRecord(empty, {}))
                version.plan.features[record.feature.code] = default.allowance
                version.uids[record.feature.code] = record.uid
        return found

    def take_erasures(self, logged: Logged, recorded: Iterable[int], *, is_current: bool) -> None:
        """Request the erasures again that the state lacks, of the logs and of the `recorded` accounts.

        A state that `is_current` has every acknowledged change, so nothing in it names the account of a filed
        erasure. Any other state may, so those erasures are repeated too.
        """
        requested = dict.fromkeys({*logged.erased, *recorded} - logged.filed.keys(), self._now_ns)
        if not is_current:
            requested |= logged.filed
        for account in requested_in(self._items.values()):
            requested.pop(account, None)
        items = with_filed(self.items, self._revision) if logged.filed else self.items
        if requested:
            may_pack = logged.may_pack or has_filed(items)
            count = decode_value(Cluster, self._items[CLUSTER]).partition_count if may_pack else None
            items = with_erasures(items, requested, self._revision, count)
        self._items = {item.key: item for item in items}

    # ------------------------------------------------------------ access

    def distrust_access(self, keys: KeyChoice) -> None:
        """Take notice that the state is a snapshot after which anything may have changed."""
        self.notes.insert(
            0,
            "no store had a copy of etcd's records, so these changes after the snapshot are lost, for any "
            "account: joins and separations, Stripe customers, webhooks, senders, keys, staged loads, "
            "unfinished operations, the latest entries of the audit log, metrics without events, and "
            "versions of plans without subscribers",
        )
        self._skip_versions()
        if SECRETS in self._items:
            self._drop(SECRETS)
            self.notes.append("all customer tokens are revoked: issue new ones")
        names = ", ".join(item.key.removeprefix(KEYS).decode() for item in self._under(KEYS))
        if keys == "revoke":
            self._drop(prefix=KEYS)
            self._put(REQUIRED, msgspec.msgpack.encode(Required(True)))
            self.notes.append(
                f"keys are required, and all are revoked ({names or 'there were none'}): create new ones "
                "with the key of the setting admin_key_file"
            )
        elif keys == "keep":
            switch = self._items.get(REQUIRED)
            state = (
                "required"
                if switch is not None and decode_value(Required, switch).required
                else "NOT required"
            )
            self.notes.append(f"as in the snapshot, keys are {state}, and these keys work: {names or 'none'}")

    def _skip_versions(self) -> None:
        """Keep the numbers of lost versions from being issued again, also those of plans that are lost."""
        floor = PlanVersions(self._under(PLANS)).highest_version() + _SKIPPED_VERSIONS
        self._put(PLANS_VERSION, floor_value(floor))
        self.notes.append(f"the next version of each plan is {floor + 1}, above the numbers of lost versions")

    def drop_unreadable(self) -> None:
        """Drop the records whose secrets are lost, and the records that belong to them."""
        for item in filter(is_unreadable, self.items):
            self._drop(item.key)
            name = item.key.partition(b"/")[2]
            if item.key.startswith(WEBHOOKS):
                self.drop_webhook(name)
                self.notes.append(f"the webhook {name.decode()} is lost, as {_WHY_LOST}: create it again")
            elif item.key.startswith(SENDERS):
                self._drop(SENDER_STATES + name)
                self.notes.append(
                    f"the sender {name.decode()} is lost, as {_WHY_LOST}: create it again, with --start at "
                    "the time up to which its endpoint has the usage"
                )
            else:
                self.notes.append("all customer tokens are revoked, as their secret is lost: issue new ones")

    def drop_webhook(self, name: bytes) -> None:
        """Drop a webhook, and the records that belong to it."""
        self._drop(WEBHOOKS + name)
        for prefix in _OF_WEBHOOK:
            self._drop(prefix + name, prefix=prefix + name + b"/")
        left = self._under(WEBHOOKS)
        total = {"count": len(left), "bytes": sum(len(one.value) for one in left)}
        self._put(_WEBHOOK_TOTAL, msgspec.msgpack.encode(total))

    def pause_senders(self) -> None:
        """Pause the senders, so that nothing is billed before the operator has read the notes."""
        for item in self._under(SENDERS):
            sender = msgspec.msgpack.decode(item.value, type=dict[str, Any])
            if not sender.get("paused"):
                self._put(item.key, msgspec.msgpack.encode(sender | {"paused": PAUSED}))
            name = item.key.removeprefix(SENDERS).decode()
            self.notes.append(f"the sender {name} is paused: `tallymark senders resume {name}` resumes it")
