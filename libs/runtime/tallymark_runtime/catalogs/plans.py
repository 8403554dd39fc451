"""The coordinator keys of plans, and reading their versions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallymark_protocol.definitions.plans import PlanRecord
from tallymark_protocol.errors import NotFoundError
from tallymark_protocol.messages import KeyPrefix
from tallymark_protocol.model import Plan
from tallymark_runtime.cluster.catalog import Catalog
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Compare, Coordinator, KeyValue, absent, unchanged

PLANS: Final = KeyPrefix.PLANS.value
# Every change of a plan writes this key; no plan has an empty code. Its value is `PlanVersions.floor`.
PLANS_VERSION: Final = PLANS + b"/version"


def plan_key(code: str, version: int) -> bytes:
    """Return the key of a plan's version."""
    return PLANS + f"{code}/{version:06}".encode()


def floor_value(floor: int) -> bytes:
    """Return the value of `PLANS_VERSION`."""
    return str(floor).encode() if floor else b""


def unknown_plan(code: str) -> NotFoundError:
    """Return the error for a plan that doesn't exist."""
    return NotFoundError(f"there is no plan {code!r:.80}")


class PlanVersions:
    """The stored versions of plans.

    A plan's version numbers may have gaps, and its highest version is always stored.

    Attributes:
        condition: holds while no plan has changed, if the keys are those of all plans.
        floor: new versions get higher numbers, because a recovery may have lost versions up to this one.
    """

    def __init__(self, items: Sequence[KeyValue]) -> None:
        self.condition: Compare = absent(PLANS_VERSION)
        self.floor = 0
        self._items: dict[str, dict[int, KeyValue]] = {}  # by code, and by version in ascending order
        for item in sorted(items, key=lambda item: len(item.key)):  # a longer number is a higher one
            if item.key == PLANS_VERSION:
                self.condition = unchanged(item)
                self.floor = int(item.value or 0)
            else:
                _, code, version = item.key.split(b"/")
                self._items.setdefault(code.decode(), {})[int(version)] = item

    def versions(self, code: str) -> list[PlanRecord]:
        """Return the stored versions of a plan, deletions included."""
        return [decode_value(PlanRecord, item) for item in self._items.get(code, {}).values()]

    def last_version(self, code: str) -> int:
        """Return the highest version number that a plan has had; 0 if no plan has ever had the code."""
        return next(reversed(self._items.get(code, {})), 0)

    def next_version(self, code: str) -> int:
        """Return the number of a plan's next version, if the keys are those of all plans."""
        return max(self.last_version(code), self.floor) + 1

    def highest_version(self) -> int:
        """Return the highest number that any plan is known to have had, or the floor."""
        return max([self.floor, *map(self.last_version, self._items)])

    def current(self, code: str) -> PlanRecord | None:
        """Return the current version of a plan; None if there is no such plan."""
        if code not in self._items:
            return None
        record = decode_value(PlanRecord, self._items[code][self.last_version(code)])
        return None if record.deleted else record

    def all_current(self) -> list[PlanRecord]:
        """Return the current version of each plan, by code."""
        return [record for record in map(self.current, sorted(self._items)) if record is not None]

    def earlier(self) -> dict[tuple[str, int], KeyValue]:
        """Return by code and version the keys of all versions but each plan's highest, oldest first."""
        return {
            (code, version): item
            for code, items in self._items.items()
            for version, item in list(items.items())[:-1]
        }

    def find(self, code: str, version: int | None) -> PlanRecord:
        """Return a version of a plan, by default the current one. Raises NotFoundError."""
        current = self.current(code)
        if current is None:
            raise unknown_plan(code)
        if version is None or version == current.plan.version:
            return current
        if (item := self._items[code].get(version)) is not None:
            record = decode_value(PlanRecord, item)
            if not record.deleted and (record.plan.kind, record.plan.group) == (
                current.plan.kind,
                current.plan.group,
            ):
                return record
        raise NotFoundError(f"the plan {code!r} has no version {version}")


async def read_plans(coordinator: Coordinator, code: str = "") -> PlanVersions:
    """Return the versions of all plans, or of one. Raises UnavailableError."""
    return PlanVersions((await coordinator.range(PLANS + (f"{code}/".encode() if code else b""))).items)


class PlanCatalog(Catalog):
    """The current version of each plan, for display. Plans are decoded at the first use after a change."""

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(coordinator, PLANS)
        self._plans: dict[str, Plan] | None = None

    def _advance(self, revision: int) -> None:
        super()._advance(revision)
        self._plans = None

    def _current(self) -> dict[str, Plan]:
        if self._plans is None:
            self._plans = {one.plan.code: one.plan for one in PlanVersions(self.items()).all_current()}
        return self._plans

    def name_of(self, code: str) -> str:
        """Return a plan's display name; "" if it has none, or was deleted."""
        plan = self._current().get(code)
        return "" if plan is None else plan.name

    def is_seats(self, feature: str) -> bool:
        """Return whether a feature stands for seats: some plan gives exactly 1 of it for each seat."""
        allowances = (plan.features.get(feature) for plan in self._current().values())
        return any(one is not None and one.per_seat and one.amount == 1 for one in allowances)
