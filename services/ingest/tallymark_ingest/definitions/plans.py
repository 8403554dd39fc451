"""Changes and lists plans, with transactions on the coordinator keys `plans/<code>/<version>`.

A deletion is a version too, and a plan's highest version is never removed, so no number is issued twice.
Beyond the limits on earlier versions, a change removes some that have no subscribers. Bills don't need them:
a store keeps the versions that its timelines name. The transaction that changes the default plan also writes
its allowances into the features' records, from which the stores take every default allowance (ADR 37).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec

from tallymark_ingest.cluster.node_releases import ALL_ROLES, OlderReleaseError, check_nodes
from tallymark_protocol import limits
from tallymark_protocol.definitions.features import encode_feature
from tallymark_protocol.definitions.plans import (
    PlanRecord,
    check_fits,
    check_plan,
    default_plan_of,
    is_same_definition,
)
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    UnavailableError,
)
from tallymark_protocol.messages import PlanCreate, PlanDelete, PlanPreview, PlanUpdate
from tallymark_protocol.model import Plan
from tallymark_runtime.catalogs.plans import (
    PLANS,
    PLANS_VERSION,
    PlanVersions,
    floor_value,
    plan_key,
    read_plans,
    unknown_plan,
)
from tallymark_runtime.cluster.late_changes import changed
from tallymark_runtime.cluster.records import feature_key, feature_of
from tallymark_runtime.coordinator.port import (
    Compare,
    Coordinator,
    Delete,
    Get,
    KeyValue,
    Operation,
    Put,
    unchanged,
)
from tallymark_runtime.recovery.records import take_regained

_ATTEMPTS_MAX: Final = 8  # attempts at a change with which other changes interfere
_REMOVED_MAX: Final = 16  # versions in one transaction, beside the default allowances of two versions


class PlanAdmin:
    """Changes and lists plans. `subscribers` returns by plan and version how many accounts are on it.

    Attributes:
        features_revision: of the last change to a feature's record that was made here.
    """

    def __init__(
        self, coordinator: Coordinator, subscribers: Callable[[], Awaitable[dict[str, dict[int, int]]]]
    ) -> None:
        self._coordinator = coordinator
        self._subscribers = subscribers
        self.features_revision = 0

    async def store(self, call: PlanCreate | PlanUpdate | PlanPreview) -> Plan:
        """Store a plan's next version, or only check it, and return the plan.

        Raises:
            InvalidRequestError: the plan breaks a rule.
            NotFoundError: there is no such plan, or one of its features doesn't exist.
            AlreadyExistsError: the code of a new plan is taken; `identical` says whether by an equal plan.
            UnavailableError: some node doesn't support plans; with the code CHANGED, the plan has another
                version than the caller read.
        """
        check_plan(call.plan)
        if call.plan.term != "month":
            lacks = "doesn't support yearly terms"
            await check_nodes(self._coordinator, lambda node: node.knows_terms, lacks, ALL_ROLES)
        return await self._change(partial(self._try_to_store, call))

    async def delete(self, call: PlanDelete) -> Plan:
        """Delete a plan. Raises as `store`, and InvalidRequestError if the plan has subscribers."""
        return await self._change(partial(self._try_to_delete, call))

    async def listed(self, code: str) -> list[Plan]:
        """Return a plan's versions, or without a code each plan's current version. Raises NotFoundError."""
        known = await read_plans(self._coordinator)
        if code and known.current(code) is None:
            raise unknown_plan(code)
        records = known.versions(code) if code else known.all_current()
        return [record.plan for record in records if not record.deleted]

    async def _change(self, attempt: Callable[[PlanVersions], Awaitable[Plan | None]]) -> Plan:
        """Repeat an attempt, which returns the plan as it is stored, or None if another change interfered."""
        await check_nodes(
            self._coordinator, lambda node: node.knows_operations, "doesn't support plans", ALL_ROLES
        )
        for _ in range(_ATTEMPTS_MAX):
            if (plan := await attempt(await read_plans(self._coordinator))) is not None:
                return plan
        raise UnavailableError(
            "plans or features are being changed by another administrator at the same time"
        )

    async def _try_to_delete(self, call: PlanDelete, known: PlanVersions) -> Plan | None:
        old = known.current(call.code)
        if old is None:
            raise unknown_plan(call.code)
        await self._check_unused(old.plan, call.version)
        return await self._store(Plan(call.code), known, is_deleted=True)

    async def _try_to_store(
        self, call: PlanCreate | PlanUpdate | PlanPreview, known: PlanVersions
    ) -> Plan | None:
        code, is_update = call.plan.code, isinstance(call, PlanUpdate)
        old = known.current(code)
        if old is None and is_update:
            raise unknown_plan(code)
        if old is not None:
            is_same = is_same_definition(call.plan, old.plan)
            if isinstance(call, PlanCreate) and not (
                is_same and await take_regained(self._coordinator, PLANS, code)
            ):
                raise _exists(code, is_same=is_same)
            if is_same:
                return old.plan
        _check_beside_others(call.plan, old, known, must_name_version=is_update)
        return await self._store(call.plan, known, is_preview=isinstance(call, PlanPreview))

    async def _store(
        self, plan: Plan, known: PlanVersions, *, is_deleted: bool = False, is_preview: bool = False
    ) -> Plan | None:
        """Store a plan's next version."""
        plan = msgspec.structs.replace(plan, version=known.next_version(plan.code))
        if known.floor:
            lacks = "can't skip version numbers"
            await check_nodes(self._coordinator, lambda node: node.knows_version_gaps, lacks, ["ingest"])
        features = await read_features(self._coordinator, plan, known.current(plan.code))
        if is_preview:
            return plan
        uids = {code: feature_of(features[code]).uid for code in plan.features}
        record = PlanRecord(plan, uids, deleted=is_deleted)
        defaults = _default_changes(plan, features)
        changes = [
            Put(plan_key(plan.code, plan.version), msgspec.msgpack.encode(record)),
            Put(PLANS_VERSION, floor_value(known.floor)),
            *defaults,
            *(await self._removals(known) if known.last_version(plan.code) else ()),
        ]
        conditions: list[Compare] = [known.condition, *map(unchanged, features.values())]
        result = await self._coordinator.txn(conditions, changes)
        if result.succeeded and defaults:
            self.features_revision = result.revision
        return plan if result.succeeded else None

    async def _removals(self, known: PlanVersions) -> list[Delete]:
        """Return the removals that make room for one more earlier version.

        The largest plans lose their oldest.
        """
        earlier = known.earlier()
        sizes = Counter[str]()
        for (code, _), item in earlier.items():
            sizes[code] += len(item.value)
        excess = len(earlier) + 1 - limits.PLAN_VERSIONS_MAX
        excess_bytes = sizes.total() - limits.PLAN_VERSIONS_BYTES_MAX
        if excess <= 0 and excess_bytes <= 0:
            return []
        try:
            await check_nodes(
                self._coordinator, lambda node: node.knows_version_gaps, "keeps every version", ["ingest"]
            )
        except OlderReleaseError:
            if excess > 0:
                raise
            return []
        counts = await self._subscribers()
        unused = [(code, version) for code, version in earlier if version not in counts.get(code, {})]
        if excess > len(unused):
            raise _invalid(
                f"{limits.PLAN_VERSIONS_MAX:,} earlier versions of plans have subscribers: migrate some of "
                "them first"
            )
        removals: list[Delete] = []
        for key in sorted(unused, key=lambda key: -sizes[key[0]])[:_REMOVED_MAX]:
            if len(removals) < excess or excess_bytes > 0:
                removals.append(Delete(earlier[key].key))
                excess_bytes -= len(earlier[key].value)
        return removals

    async def _check_unused(self, plan: Plan, version: int) -> None:
        if version != plan.version:
            raise changed(f"the plan {plan.code!r}", "was changed by another administrator")
        if count := sum((await self._subscribers()).get(plan.code, {}).values()):
            raise InvalidRequestError(
                f"the plan {plan.code!r} has subscribers ({count:,}): cancel their subscriptions, or "
                "subscribe them to another plan",
                code=ErrorCode.INVALID_SCHEMA,
            )


async def read_features(
    coordinator: Coordinator, plan: Plan, old: PlanRecord | None = None
) -> dict[str, KeyValue]:
    """Return by code the features of a plan, and those that have its former version as their default."""
    former = old.plan.features if old is not None and old.plan.default else {}
    codes = sorted({*plan.features, *former})
    read = await coordinator.txn([], [Get(feature_key(code)) for code in codes])
    found = {code: items[0] for code, items in zip(codes, read.results, strict=True) if items}
    for code, allowance in plan.features.items():
        if code not in found:
            raise NotFoundError(f"there is no feature {code!r:.80}")
        check_fits(allowance, feature_of(found[code]))
    return found


def _check_beside_others(
    plan: Plan, old: PlanRecord | None, known: PlanVersions, *, must_name_version: bool
) -> None:
    others = [one.plan for one in known.all_current() if one.plan.code != plan.code]
    if old is not None and plan.version != old.plan.version and (must_name_version or plan.version):
        if must_name_version:
            raise changed(f"the plan {plan.code!r}", "was changed by another administrator")
        raise _invalid(
            f"the plan {plan.code!r} is at version {old.plan.version}, not {plan.version}: read it again"
        )
    if old is not None and (old.plan.kind, old.plan.group) != (plan.kind, plan.group):
        raise _invalid("the kind and the group of a plan can't change: create another plan")
    if len(others) >= limits.PLANS_MAX:
        raise _invalid(f"a cluster has at most {limits.PLANS_MAX} plans")
    for other in others:
        if plan.default and other.default:
            raise _invalid(f"{other.code!r} is the default plan already: update it with default=False first")
        for price in sorted(set(plan.stripe_prices).intersection(other.stripe_prices)):
            raise _invalid(f"the Stripe price {price!r} belongs to the plan {other.code!r} already")


def _default_changes(plan: Plan, features: dict[str, KeyValue]) -> list[Operation]:
    """Return the changes that give features a default plan's allowances, or remove its former ones."""
    found: list[Operation] = []
    for code, item in features.items():
        record, default = feature_of(item), default_plan_of(plan, code) if plan.default else None
        if default is not None or (record.plan is not None and record.plan.code == plan.code):
            record = msgspec.structs.replace(
                record, uid=record.uid - item.create_revision, version=record.version + 1, plan=default
            )
            found.append(Put(item.key, encode_feature(record)))
    return found


def _exists(code: str, *, is_same: bool) -> AlreadyExistsError:
    how = (
        "with the same definition"
        if is_same
        else "with a different definition: update it, or choose another code"
    )
    return AlreadyExistsError(
        f"the plan {code!r} exists already, {how}", code=ErrorCode.PLAN_EXISTS, details={"identical": is_same}
    )


def _invalid(message: str) -> InvalidRequestError:
    return InvalidRequestError(message, code=ErrorCode.INVALID_SCHEMA)
