"""Estimates an account's pace, when its grants run out, and its usage at the end of the month (ADR 57).

The core computes the pace from the fold's day cells, and answers where the sums of the present balances
suffice. For all other accounts, the ledger's `Projection` draws the pace forward.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial
from itertools import repeat
from typing import Final, NamedTuple

import numpy as np

from tallymark_core import layouts
from tallymark_core.library import OutputBuffer, core
from tallymark_protocol import limits
from tallymark_protocol.arithmetic import int128
from tallymark_protocol.definitions.features import EVERY, EVERY_DEFAULT, EVERY_PLAN, UNLIMITED
from tallymark_protocol.messages import PaceEstimate
from tallymark_protocol.model import Allowance
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.instants import SECOND_NS, Period
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold.files.wanted_groups import WantedGroups, groups_between
from tallymark_store.ledger.grants.balances import Balance, balances_in_force
from tallymark_store.ledger.reads.projection import Demand, FutureCaps, Projected, Projection
from tallymark_store.ledger.reads.replayed_caps import CapRoom
from tallymark_store.ledger.rules.phases import has_proration
from tallymark_store.ledger.rules.plan_grants import phase_allowance
from tallymark_store.ledger.storage.arrays import Ints
from tallymark_store.ledger.storage.usage_rows import usage_rows
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.account_slices import Accounts

_REACH_NS: Final = 22 * DAY_NS  # all days that count for the pace start within this time before now
_BALANCE: Final = struct.Struct(f"{layouts.Balance.WORDS}q")
_REQUEST: Final = struct.Struct(f"{layouts.EstimateRequest.WORDS}q")
_MONTH: Final = struct.Struct("<16xq16s16s")  # the end, `included` and `over` of a row of `tables.MONTH`
# An account's recent costs are cached if computing them reads more cells than this, as with thousands of
# dimension values.
_CELLS_MAX: Final = 512
_CACHED_NS: Final = 10 * SECOND_NS
_CELLS_PER_CALL: Final = 20_000  # about a millisecond on the event loop
_CACHED_MAX: Final = 4_096  # the most accounts in the cache
_STEPS_PER_CALL: Final = 48  # of projections in one call of `rows`: a few milliseconds
_STEPS_PER_ACCOUNT: Final = 3  # reading an account in Python takes as long as this many steps
_GRAINS_PER_DAY: Final = 100  # a projection is reused until the usage changes by this fraction of the pace
_ALLOWANCE, _CREDITS, _CAP, _BUDGET = range(4)  # the values of `tm_balance.kind`
_WINDOW_DAYS: Final = {"day": 1, "month": 31, "year": 366, None: 0}

# Says whether the caller needs the run-out date of a `layouts.AccountRow` that has only a lower bound.
NeedsDate = Callable[[list[int]], bool]


class _CachedProjection(NamedTuple):
    valid: Period
    inputs: object
    projected: Projected


class Estimator:
    """Computes the estimates of one feature in one partition. It is valid while `is_current` is true.

    Attributes:
        feature_index: the feature's index in the ledger.
        sources: a `layouts.CostSource` row for each metric, load and set of voided events that counts.
    """

    def __init__(self, partition: Partition, feature_index: int) -> None:
        self._partition, self.feature_index = partition, feature_index
        self._state = self._definitions_version(partition)
        ledger, schemas = partition.judged.ledger, partition.judged.schemas
        ledger.sync_metrics(schemas)
        rows = []
        for slot, drawing in ledger.metrics.drawing.items():
            if (
                drawing.feature_index == feature_index
                and ledger.features[feature_index].tracking_uids is not None
            ):
                rows.append((slot, slot, 1, 0))
                parts = (one for one in schemas.parts_of(slot) if one.part.spans[-1:] == [TIME_END_NS])
                rows += [(one.slot, slot, -1 if one.part.subtracts else 1, 0) for one in parts]
        rows = [row for row in rows if row[0] < partition.fold.schemas.count]
        self.sources = np.array(rows, np.int64).reshape(-1, layouts.CostSource.WORDS)
        self._sources = self.sources.tobytes(), len(rows)
        self._recent = OutputBuffer(layouts.RecentCosts.WORDS)
        self._found = OutputBuffer(layouts.Estimate.WORDS)
        self._steps = 0  # the work done since `rows` was last called
        self._projections: dict[int, _CachedProjection] = {}  # by account
        # By account: when the cache entry expires, and the account's recent costs.
        self._cached: dict[int, tuple[int, bytes]] = {}

    @staticmethod
    def _definitions_version(partition: Partition) -> tuple[object, ...]:
        judged = partition.judged
        return judged.ledger.versions, judged.schemas, judged.schemas.changes, partition.fold.schemas.count

    def is_current(self, partition: Partition) -> bool:
        """Return whether a partition has the features and metrics with which this object was made."""
        return partition is self._partition and self._state == self._definitions_version(partition)

    def wanted_groups(self, accounts: list[int], now_ns: int) -> WantedGroups:
        """Return the spilled cells of some accounts' recent days, so that a thread can load them first."""
        slots = self.sources[:, layouts.CostSource.SLOT].tolist()
        days = 0, max(now_ns - _REACH_NS, 0), now_ns
        return groups_between(self._partition.fold.state.spilled, slots, accounts, [days])

    def day_end(self, now_ns: int) -> int:
        """Return the earliest end of the current day among the feature's metrics. The pace changes then."""
        slots = self.sources[:, layouts.CostSource.DRAW].tolist()
        return min(
            (self._partition.fold.schemas.day_of(slot, now_ns)[1] for slot in slots), default=TIME_END_NS
        )

    def rows(self, accounts: Accounts, now_ns: int, needs_date: NeedsDate | None) -> Ints:
        """Return a `layouts.AccountRow` for each account, or only for a prefix if the work limit is reached.

        Without `needs_date`, the pace is skipped. A run-out date that the caller doesn't need may be 0.

        Raises:
            DamagedError: a file of spilled cells is damaged.
        """
        ledger, fold = self._partition.judged.ledger, self._partition.fold
        ledger.move_to(now_ns)
        rows = np.empty((len(accounts), layouts.AccountRow.WORDS), np.int64)
        rows[:, layouts.AccountRow.ACCOUNT] = accounts.view(np.int64)
        if needs_date and len(rows):
            times = map(
                self._partition.refusals.last_refusal_times, accounts.tolist(), repeat(self.feature_index)
            )
            rows[:, [layouts.AccountRow.REFUSED_NS, layouts.AccountRow.CAPPED_NS]] = list(times)
        arrays = fold.state.arrays.native, fold.schemas.arrays.native, fold.dimensions.arrays.native
        sources = self.sources, len(self.sources) if needs_date else 0
        count = core.read_accounts(
            ledger.tables.native,
            None if ledger.caps is None else ledger.caps.counts.native,
            *arrays,
            *sources,
            self.feature_index,
            now_ns,
            rows,
            len(rows),
            _CELLS_PER_CALL,
        )
        if count < 0:
            raise fold.damage_of(count)
        return self._fill_run_out_dates(rows[:count], now_ns, needs_date) if needs_date else rows[:count]

    def _fill_run_out_dates(self, rows: Ints, now_ns: int, needs_date: NeedsDate) -> Ints:
        """Compute the needed run-out dates that the core can't determine from grant rows alone.

        Return the prefix of `rows` that is finished within the work limit.
        """
        ledger, columns, self._steps = self._partition.judged.ledger, layouts.AccountRow, 0
        for at in np.flatnonzero(
            rows[:, columns.IS_DATE_BOUND] | rows[:, columns.RELIES_ON_AMOUNTS]
        ).tolist():
            row = rows[at].tolist()
            account = row[columns.ACCOUNT] & limits.ACCOUNT_ID_MAX
            if row[columns.RELIES_ON_AMOUNTS] and not self._has_steady_plans(account, now_ns):
                row[columns.RUNS_OUT_NS] = now_ns
            elif not row[columns.IS_DATE_BOUND]:
                continue
            rows[at, columns.RUNS_OUT_NS] = 0
            if needs_date(row):
                if self._steps >= _STEPS_PER_CALL:
                    return rows[:at]
                balances = ledger.grant_balances(account, self.feature_index, now_ns)
                rows[at, columns.RUNS_OUT_NS] = self._compute(account, balances, now_ns, 0).runs_out_ns
                rows[at, columns.HAS_RUN_OUT] = self._found.words[layouts.Estimate.HAS_RUN_OUT]
                self._steps += _STEPS_PER_ACCOUNT
        return rows

    def _has_steady_plans(self, account: int, now_ns: int) -> bool:
        """Return whether all later windows of an account's plans have the same amount as the running one."""
        ledger = self._partition.judged.ledger
        uid, subscriptions = ledger.features[self.feature_index].uid, ledger.subscriptions
        for timeline in subscriptions.of(account).values():
            for phase in timeline:
                included = phase_allowance(phase, subscriptions.plans, uid)
                if phase.start_ns > now_ns or has_proration([phase]) or (included and included.rollover):
                    return False
        return True

    def estimate(
        self, account: int, balances: list[Balance], in_force: list[Balance], now_ns: int
    ) -> PaceEstimate | None:
        """Return an account's estimate. Raises DamagedError.

        It is None if the account has too little recent usage, or too many changes of grants in this month.
        """
        if not self._sources[1]:
            return None
        end_ns, included, over = self._running_month_usage(account, now_ns)
        runs_out_ns, more, _ = self._compute(account, balances, now_ns, end_ns)
        found, fields = self._found.words, layouts.Estimate
        if over and not in_force and self._is_only_metered(account, balances, now_ns):
            more = found[fields.WANTED]
        if not found[fields.PACE_DAYS] or more is None:
            return None
        total, has_run_out = min(included + over + more, limits.VALUE_MAX), bool(found[fields.HAS_RUN_OUT])
        return PaceEstimate(
            found[fields.PACE_COST], found[fields.PACE_DAYS], runs_out_ns, total, end_ns, has_run_out
        )

    def _compute(self, account: int, balances: list[Balance], now_ns: int, month_end_ns: int) -> Projected:
        """Return an account's run-out date and further usage, and leave its pace in `self._found`."""
        ledger, found, fields = self._partition.judged.ledger, self._found.words, layouts.Estimate
        caps = FutureCaps(ledger, account, self.feature_index, now_ns)
        self._estimate_from_sums(account, balances, caps, now_ns, month_end_ns)
        runs_out_ns, allowed = found[fields.RUNS_OUT_NS], found[fields.ALLOWED]
        if not found[fields.IS_DATE_BOUND] and allowed >= 0:
            return Projected(runs_out_ns, allowed, 0)
        if not ledger.is_recounted(self.feature_index):  # some store of the cluster has yet to be upgraded
            return Projected(0, None, 0)
        projected = self._project(account, balances, caps, now_ns, month_end_ns if allowed < 0 else 0)
        return Projected(
            projected.runs_out_ns if found[fields.IS_DATE_BOUND] else runs_out_ns,
            projected.allowed if allowed < 0 else allowed,
            projected.steps,
        )

    def _estimate_from_sums(
        self, account: int, balances: list[Balance], caps: FutureCaps, now_ns: int, month_end_ns: int
    ) -> None:
        """Have the core write an account's `layouts.Estimate` to `self._found`."""
        ledger = self._partition.judged.ledger
        plans = (
            {} if self._has_steady_plans(account, now_ns) else ledger.plan_grants(account, self.feature_index)
        )
        default = ledger.features[self.feature_index].default
        changes = [one.starts_ns for one in balances if now_ns < one.starts_ns < one.expires_ns]
        packed = list(map(_pack_cap, caps.rooms(now_ns, {})))
        for one in balances_in_force(balances, now_ns):
            amount = one.granted
            if (plan := plans.get(one.offset)) is not None:
                amount = plan.step_at(now_ns).included.amount
                changes.append(plan.next_step_ns(now_ns) or TIME_END_NS)
            # The core takes overage beyond the maximum as a sign that no limit stops the account.
            beyond = one.overage_max if self._was_overage_allowed(account, one, now_ns) else one.beyond
            packed.append(_pack_grant(one, amount, beyond, default))
        refusals = self._partition.refusals.last_refusal_times(account, self.feature_index)
        core.estimate_from_sums(
            self._partition.fold.schemas.arrays.native.address,
            self._recent_costs(account, now_ns),
            _REQUEST.pack(now_ns, month_end_ns, *refusals, min(changes, default=TIME_END_NS), caps.until_ns),
            b"".join(packed),
            len(packed),
            self._found.address,
        )

    def _was_overage_allowed(self, account: int, balance: Balance, now_ns: int) -> bool:
        """Return whether a balance's overage exceeds its maximum only because a new plan has lowered that."""
        if balance.overage_max == UNLIMITED or balance.beyond <= balance.overage_max:
            return False
        ledger = self._partition.judged.ledger
        if (plan := ledger.plan_grants(account, self.feature_index).get(balance.offset)) is None:
            return False
        changed_ns = plan.step_at(now_ns).start_ns
        earlier_max = plan.step_at(changed_ns - 1).included.overage_max
        if changed_ns <= balance.window.start_ns or (
            earlier_max != UNLIMITED and balance.beyond > earlier_max
        ):
            return False
        return not self._has_overage_since(account, changed_ns)

    def _is_only_metered(self, account: int, balances: list[Balance], now_ns: int) -> bool:
        """Return whether an account with overage has had some of it since its last grant ended.

        It can't take without a grant, so that usage was ingested, and nothing stops it.
        """
        ends = [one.expires_ns for one in balances if one.starts_ns < one.expires_ns <= now_ns]
        return not ends or self._has_overage_since(account, max(ends))

    def _has_overage_since(self, account: int, time_ns: int) -> bool:
        tables = self._partition.judged.ledger.tables
        first = core.first_grant(tables.native, account, self.feature_index)
        return any(row.over and row.start_ns >= time_ns for row in usage_rows(tables, first))

    def _project(
        self, account: int, balances: list[Balance], caps: FutureCaps, now_ns: int, month_end_ns: int
    ) -> Projected:
        """Project the pace in `self._found`, or reuse a recent projection of nearly the same balances.

        An application may read an account's entitlement for each of its requests.
        """
        ledger, found, fields = self._partition.judged.ledger, self._found.words, layouts.Estimate
        grain = found[fields.PACE_COST] // found[fields.PACE_DAYS] // _GRAINS_PER_DAY or 1
        wants_date = found[fields.IS_DATE_BOUND]
        amounts = (
            found[: fields.PACE_RANGE_START].tobytes(),
            (found[fields.BLOCKED_NS], wants_date, month_end_ns, caps.until_ns),
            *(one._replace(used=one.used // grain, beyond=one.beyond // grain) for one in balances),
            *((one.amount, one.left // grain, one.window_days) for one in caps.rooms(now_ns, {})),
        )
        inputs = (
            hash(amounts),  # an account may have thousands of balances
            ledger.subscriptions.of(account),
            ledger.billings.months_of(account).billings,
            ledger.account_caps.by_account.get(account),
        )
        known = self._projections.get(account)
        if known and known.valid.start_ns <= now_ns < known.valid.end_ns and known.inputs == inputs:
            return known.projected
        pace = self._partition.fold.schemas.arrays.native.address, self._found.address
        demand = Demand(
            partial(core.usage_at_pace, *pace),
            partial(core.time_at_pace, *pace),
            found[fields.BLOCKED_NS],
            month_end_ns,
            found[fields.HORIZON_NS] if wants_date else 0,
            Period(found[fields.SEARCH_START], found[fields.SEARCH_END] if wants_date else 0),
        )
        projected = Projection(ledger, account, self.feature_index, balances, now_ns).run(demand, caps)
        self._steps += projected.steps
        if len(self._projections) >= _CACHED_MAX:
            self._projections.clear()
        valid = Period(now_ns, min(now_ns + _CACHED_NS, projected.runs_out_ns or TIME_END_NS))
        self._projections[account] = _CachedProjection(valid, inputs, projected)
        return projected

    def _recent_costs(self, account: int, now_ns: int) -> int | bytes:
        """Return an account's `layouts.RecentCosts`, as cached bytes or as the address of a buffer."""
        if account in self._cached and now_ns < self._cached[account][0]:
            return self._cached[account][1]
        fold = self._partition.fold
        cells = core.read_recent_costs(
            self._partition.judged.ledger.tables.native.address,
            fold.state.arrays.native.address,
            fold.schemas.arrays.native.address,
            fold.dimensions.arrays.native.address,
            *self._sources,
            account,
            now_ns,
            self._recent.address,
        )
        if cells < 0:
            raise fold.damage_of(cells)
        if cells > _CELLS_MAX:
            if len(self._cached) >= _CACHED_MAX:
                self._cached.clear()
            self._cached[account] = now_ns + _CACHED_NS, self._recent.array.tobytes()
        return self._recent.address

    def _running_month_usage(self, account: int, now_ns: int) -> tuple[int, int, int]:
        """Return the end of an account's running month, and the month's included usage and overage."""
        ledger = self._partition.judged.ledger
        first = core.first_grant(ledger.tables.native, account, self.feature_index)
        row = -1 if first < 0 else core.find_month(ledger.tables.native, first, now_ns)
        if row < 0:
            return ledger.month_of(account, self.feature_index, now_ns).end_ns, 0, 0
        end_ns, included, over = _MONTH.unpack_from(ledger.tables.months[row].data)
        return end_ns, int128.from_bytes(included), int128.from_bytes(over)


def _pack_grant(balance: Balance, later_amount: int, beyond: int, default: Allowance | None) -> bytes:
    """Return the balance of a grant, or of the default allowance, as the core's `tm_balance`."""
    amount, window, past = balance.amount, balance.window, balance.past
    code = balance.every % EVERY_PLAN
    every = EVERY[code - 1] if 1 <= code <= len(EVERY) else None
    days = _WINDOW_DAYS[default.every if default and balance.every == EVERY_DEFAULT else every]
    return _BALANCE.pack(
        _ALLOWANCE if days or balance.every & EVERY_PLAN else _CREDITS,
        later_amount,
        UNLIMITED if amount == UNLIMITED else max(amount - balance.used, 0),
        days,
        min(window.end_ns, balance.expires_ns),
        balance.expires_ns,
        max(window.start_ns, balance.starts_ns),
        min(beyond, limits.VALUE_MAX),
        balance.overage_max,
        balance.used > 0 and past is not None and 0 < past.amount <= past.used,
    )


def _pack_cap(room: CapRoom) -> bytes:
    """Return a cap's running window as the core's `tm_balance`."""
    kind, end_ns = _BUDGET if room.tally.is_of_overage else _CAP, room.tally.window.end_ns
    return _BALANCE.pack(kind, room.amount, room.left, room.window_days, end_ns, TIME_END_NS, 0, 0, 0, 0)
