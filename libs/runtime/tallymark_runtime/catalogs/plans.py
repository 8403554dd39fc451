"""The coordinator keys of plans, and reading their versions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.errors import NotFoundError
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Compare, Coordinator, KeyValue, absent, unchanged

PLANS: Final = b"plans/"
PLANS_VERSION: Final = PLANS + b"/version"  # every change of a plan writes it; no plan has an empty code


def plan_key(code: str, version: int) -> bytes:
    """Return the key of a plan's version."""
    return PLANS + f"{code}/{version:06}".encode()


def unknown_plan(code: str) -> NotFoundError:
    """Return the error for a plan that doesn't exist."""
    return NotFoundError(f"there is no plan {code!r:.80}")


class PlanVersions:
    """The versions of plans, given their keys in order.

    Attributes:
        condition: holds while no plan has changed, if the keys are those of all plans.
        count: of versions.
    """

    def __init__(self, items: Sequence[KeyValue]) -> None:
        self.condition: Compare = absent(PLANS_VERSION)
        self.count = 0
        self._items: dict[str, list[KeyValue]] = {}
        for item in items:
            if item.key == PLANS_VERSION:
                self.condition = unchanged(item)
            else:
                self._items.setdefault(item.key.split(b"/")[1].decode(), []).append(item)
                self.count += 1

    def versions(self, code: str) -> list[PlanRecord]:
        """Return all versions of a plan, deletions included."""
        return [decode_value(PlanRecord, item) for item in self._items.get(code, ())]

    def current(self, code: str) -> PlanRecord | None:
        """Return the current version of a plan; None if there is no such plan."""
        record = decode_value(PlanRecord, self._items[code][-1]) if code in self._items else None
        return None if record is None or record.deleted else record

    def all_current(self) -> list[PlanRecord]:
        """Return the current version of each plan, by code."""
        return [record for record in map(self.current, sorted(self._items)) if record is not None]

    def find(self, code: str, version: int | None) -> PlanRecord:
        """Return a version of a plan, by default the current one. Raises NotFoundError."""
        current = self.current(code)
        if current is None:
            raise unknown_plan(code)
        if version is None or version == current.plan.version:
            return current
        if 1 <= version < current.plan.version:
            record = decode_value(PlanRecord, self._items[code][version - 1])
            if not record.deleted and (record.plan.kind, record.plan.group) == (
                current.plan.kind,
                current.plan.group,
            ):
                return record
        raise NotFoundError(f"the plan {code!r} has no version {version}")


async def read_plans(coordinator: Coordinator, code: str = "") -> PlanVersions:
    """Return the versions of all plans, or of one. Raises UnavailableError."""
    return PlanVersions((await coordinator.range(PLANS + (f"{code}/".encode() if code else b""))).items)
