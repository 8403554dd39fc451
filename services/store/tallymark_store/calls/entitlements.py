"""Handles calls about entitlements, feature usage, billing days, caps and refusals at the leader.

Each response reflects the end of the log, and is sent once the log is committed up to there.
"""

from __future__ import annotations

import functools
import random
from contextlib import nullcontext
from typing import Final

import msgspec

from tallymark_core.layouts import LedgerCounters
from tallymark_protocol.definitions.caps import has_budget_alerts
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import (
    AuditEntry,
    BillingGet,
    BillingMonths,
    BillingResult,
    BillingSet,
    CapCall,
    CapList,
    CapSet,
    CapsResult,
    EntitlementList,
    EntitlementResult,
    EntitlementResults,
    EntitlementsResult,
    FeatureMonths,
    FeatureMonthsList,
    FeatureUsageCall,
    Message,
    MonthsPage,
    RefusalList,
    RefusalsResult,
    SharesEnded,
    StoreCaps,
    StoreCustomers,
    StoreEntitlement,
    StoreEntitlementEach,
    StoreFeatureUsage,
    StoreShares,
    StoreSubscriptions,
    UnpaidList,
    UnpaidPage,
)
from tallymark_protocol.model import PeriodType
from tallymark_protocol.periods.account_months import NO_BILLINGS, AccountMonths, base_of
from tallymark_protocol.periods.boundaries import Period, month_of, resolve
from tallymark_protocol.periods.names import OWN_KINDS, check_billing_day
from tallymark_protocol.periods.zones import UTC
from tallymark_runtime.server.handlers import handles
from tallymark_store.calls.audited_changes import AuditedChanges
from tallymark_store.calls.billing_days import checked_billing_change, zone_of
from tallymark_store.calls.bills.layouts import check_tracks_usage
from tallymark_store.calls.call_orders import LatestCalls
from tallymark_store.calls.checks import check_still_leading, find_feature_index, find_metric, require_rules
from tallymark_store.calls.customer_calls import CustomerCalls
from tallymark_store.calls.customer_lists import CustomerLists
from tallymark_store.calls.deleted_months import check_feature_months_kept
from tallymark_store.calls.leader_parts import LeaderParts
from tallymark_store.calls.subscriptions import SubscriptionCalls
from tallymark_store.engine.legacy_versions import require_version
from tallymark_store.fold.rules import V9_MONTHLY_USAGE, V12_PLANS_AND_BILLS, V14_BUDGETS
from tallymark_store.ledger.decisions.cap_changes import decide_cap_change
from tallymark_store.ledger.decisions.subscription_outcomes import with_rescheduled_changes
from tallymark_store.ledger.reads.cap_states import cap_states
from tallymark_store.ledger.reads.monthly_usage import (
    accounts_per_page,
    billing_months_page,
    month_start_range,
    months_of_account,
    months_with_usage,
)
from tallymark_store.ledger.reads.share_coverage import uncovered_shares
from tallymark_store.ledger.reads.unpaid_usage import unpaid_page
from tallymark_store.ledger.recount.ended_months import EndedMonths
from tallymark_store.partition.named_records import records_with_names
from tallymark_store.partition.partition import Partition
from tallymark_store.queries.entitlements import entitlement_result

_MONTHS_MAX: Final = 12  # calendar months that a list of billing months may span


class EntitlementCalls:
    """Answers calls about the ledger. `rng` generates the producer id of audit entries."""

    def __init__(self, parts: LeaderParts, rng: random.Random) -> None:
        self._parts = parts
        self._store = parts.store
        self._feature_index_of = functools.partial(find_feature_index, parts.store)
        self._latest_calls = LatestCalls()
        self._lists = CustomerLists(parts.store)
        self._customers = CustomerCalls()
        self._changes = AuditedChanges(parts.store, rng)
        self._subscriptions = SubscriptionCalls(parts, self._changes)

    @handles
    async def answer(
        self,
        call: StoreEntitlement
        | StoreEntitlementEach
        | StoreFeatureUsage
        | StoreSubscriptions
        | StoreCaps
        | StoreCustomers,
    ) -> Message:
        """Answer a call.

        Raises:
            NotFoundError: there is no such feature or metric.
            InvalidRequestError: the call can't be carried out; the message says why.
            UnavailableError: this store doesn't lead the partition, or some store of the cluster runs an
                older release.
        """
        store, number = self._store, call.partition
        partition = store.serving(number)
        generation = store.generation(number)
        found: Message
        if isinstance(call, StoreEntitlement):
            found = (await self._entitlements(partition, call.account_id, [call.feature]))[call.feature]
        elif isinstance(call, StoreEntitlementEach):
            found = await self._entitlement_of_each(partition, call)
        elif isinstance(call, StoreFeatureUsage):
            found = await self._answer_usage_call(partition, call.call, call.audit)
            partition.warnings.note(call.call.warnings(found), self._now_ns(partition))
        elif isinstance(call, StoreCustomers):
            feature_index = await self._feature_index_of(partition, call.call.feature)
            found = await self._lists.answer(partition, feature_index, call)
        elif isinstance(call, StoreCaps):
            found = await self._answer_caps(partition, call.call, call.audit)
        elif isinstance(call.call, EntitlementList):
            codes = [record.feature.code for record in store.features.all()]
            found = EntitlementsResult(await self._entitlements(partition, call.call.account_id, codes))
        else:
            found = await self._subscriptions.answer(partition, call)
        await store.wait_committed(partition, partition.judged.end, generation)
        check_still_leading(store, number, generation, is_valid=self._parts.lease.is_valid)
        if isinstance(found, MonthsPage):
            return msgspec.structs.replace(found, rows=records_with_names(partition.judged.names, found.rows))
        return found

    def ended_shares(self, call: StoreShares) -> SharesEnded:
        """Return which of a client's shares have ended.

        The response doesn't wait for a commit, because it is always safe to end a share early.
        """
        partition = self._store.serving(call.partition)
        judged = partition.judged
        ended = {at for at, one in enumerate(call.shares) if judged.erased.offset_of(one.account_id) >= 0}
        if (values := partition.new_values) is not None:
            ended.update(
                at for at, one in enumerate(call.shares) if not values.room.allows_shares(one.account_id)
            )
        ended.update(uncovered_shares(judged.ledger, call.shares, self._now_ns(partition)))
        return SharesEnded(sorted(ended))

    def _now_ns(self, partition: Partition) -> int:
        return partition.judged.stamp(self._store.clock.now_ns())

    async def _answer_usage_call(
        self, partition: Partition, call: FeatureUsageCall, entry: AuditEntry | None
    ) -> Message:
        match call:
            case BillingSet():
                await self._store.features.catch_up()
                entry = await self._changes.ensure_audit_metric(partition, entry)
                feature_indexes = range(len(partition.judged.ledger.features))
                await self._parts.recounts.catch_up(
                    partition, [(call.account_id, feature_index) for feature_index in feature_indexes]
                )
                async with nullcontext() if call.since is None else self._parts.corrections.locked(partition):
                    await self._store.wait_applied(partition)
                    leading = self._store.leading(partition.partition)
                    if not self._changes.is_already_written(leading, entry):
                        self._set_billing(leading, call, entry)
                found = self._billing_result(partition, call.account_id)
                return msgspec.structs.replace(found, is_audited=entry is not None)
            case BillingGet():
                return self._billing_result(partition, call.account_id, call.at_ns)
            case BillingMonths():
                return await self._list_billing_months(partition, call)
            case RefusalList():
                return await self._list_refusals(partition, call)
            case UnpaidList():
                return await self._list_unpaid(partition, call)
            case _:
                page = await self._feature_months(partition, call)
                account = call.account_id if isinstance(call, FeatureMonths) else None
                feature_index = await self._feature_index_of(partition, call.feature)
                check_feature_months_kept(
                    partition, account, feature_index, call.period, self._now_ns(partition)
                )
                return page

    # ------------------------------------------------------------ billing days

    def _set_billing(self, partition: Partition, call: BillingSet, entry: AuditEntry | None) -> None:
        store, day, zone = self._store, check_billing_day(call.day), zone_of(call.zone)
        problem = "a store in the cluster doesn't support billing days yet"
        require_rules(store, partition, V9_MONTHLY_USAGE, problem)
        if partition.schemas_stale:
            store.control_records.refresh_schemas(partition)
        now_ns, sealing_ns = self._now_ns(partition), store.control_records.sealing_ns(partition)
        since_ns = (
            None if call.since is None else resolve(call.since, now_ns, PeriodType.CALENDAR, 1, zone).start_ns
        )
        change = checked_billing_change(
            partition,
            self._parts.reads,
            call.account_id,
            day,
            zone,
            since_ns=since_ns,
            now_ns=now_ns,
            sealing_ns=sealing_ns,
        )
        if change is not None:
            record = with_rescheduled_changes(partition.judged.ledger, change, zone, now_ns)
            self._changes.append(partition, record, entry, now_ns)
            if partition.judged.ledger.features:
                store.ledger_keeper.write_pending(partition)

    def _billing_result(self, partition: Partition, account: int, at_ns: int | None = None) -> BillingResult:
        months = partition.judged.ledger.billings.months_of(account)
        if not months.billings:
            return BillingResult()
        first, last = months.billings[0], months.billings[-1]
        at_ns = max(self._now_ns(partition), first.from_ns) if at_ns is None else at_ns
        month_of(at_ns, UTC)  # only validates: raises if the instant is out of range
        present, month = (
            months.billing_at(at_ns) or first,
            months.month_at(at_ns, functools.partial(month_of, zone=UTC)),
        )
        return BillingResult(
            present.day,
            present.zone.name,
            month.start_ns,
            month.end_ns,
            last.day,
            last.zone.name,
            clock_ns=present.clock_ns,
            next_clock_ns=last.clock_ns,
        )

    async def _list_billing_months(self, partition: Partition, call: BillingMonths) -> MonthsPage:
        record = await find_metric(self._store, call.metric_code)
        base, now_ns = base_of(record.schema, record.zone), self._now_ns(partition)
        if base is None and call.period.kind in OWN_KINDS:
            return MonthsPage([])

        def naming(months: AccountMonths) -> list[Period]:
            return months.named(call.period, now_ns, record.zone, base)

        if len(naming(NO_BILLINGS)) > _MONTHS_MAX:
            raise InvalidRequestError(
                f"billing months can be listed for at most {_MONTHS_MAX} calendar months at a time"
            )
        return billing_months_page(partition.judged.ledger, naming, call.cursor, call.account_id)

    # ------------------------------------------------------------ caps

    async def _answer_caps(self, partition: Partition, call: CapCall, entry: AuditEntry | None) -> CapsResult:
        entry = await self._changes.ensure_audit_metric(partition, entry)
        is_all = isinstance(call, CapList) and not call.feature
        codes = [record.feature.code for record in self._store.features.all()] if is_all else [call.feature]
        feature_indexes = [await self._feature_index_of(partition, code) for code in codes]
        await self._parts.recounts.catch_up(
            partition, [(call.account_id, feature_index) for feature_index in feature_indexes]
        )
        is_new = isinstance(call, CapSet) and self._set_cap(partition, call, feature_indexes[0], entry)
        asked = call if isinstance(call, CapList) else CapList(call.account_id)
        ledger, now_ns = partition.judged.ledger, self._now_ns(partition)
        return CapsResult(
            [
                info
                for feature_index in feature_indexes
                for info in cap_states(ledger, asked, feature_index, now_ns)
            ],
            is_new,
            entry is not None,
        )

    def _set_cap(
        self, partition: Partition, call: CapSet, feature_index: int, entry: AuditEntry | None
    ) -> bool:
        """Write a change of a cap. Return whether this attempt, or an earlier one, changed anything."""
        store, subject = self._store, (call.account_id, call.feature, call.code, call.by_customer)
        store.raise_rules(store.leading(partition.partition))
        if partition.judged.rules.version < V12_PLANS_AND_BILLS:
            raise UnavailableError("a store in the cluster doesn't support caps yet: finish the upgrade")
        if call.cap is not None and has_budget_alerts([call.cap]):
            require_version(partition, V14_BUDGETS)
        if partition.judged.erased.offset_of(call.account_id) >= 0:
            raise InvalidRequestError(f"account {call.account_id} was erased, so it has no caps")
        if self._changes.is_already_written(partition, entry):
            return True
        now_ns = partition.judged.stamp(store.wall_ns(partition.partition))
        customer = (
            self._customers.admit(call.account_id, now_ns, removes=call.cap is None)
            if call.by_customer
            else None
        )

        def write() -> bool:
            change = decide_cap_change(partition.judged.ledger, call, feature_index, now_ns)
            if change is not None:
                self._changes.append(partition, change, entry, now_ns)
                if customer is not None:
                    customer.written_bytes += len(msgspec.msgpack.encode(change))
            return change is not None

        return (self._latest_calls if customer is None else customer.latest).write_unless_superseded(
            call.order, subject, "the cap", write
        )

    # ------------------------------------------------------------ features

    async def _feature_months(
        self, partition: Partition, call: FeatureMonths | FeatureMonthsList
    ) -> MonthsPage:
        feature_index, ended, now_ns = await self._load_months(partition, call)
        if isinstance(call, FeatureMonths):
            return months_of_account(ended, call.account_id, feature_index, call.period, now_ns)
        return months_with_usage(ended, feature_index, call.period, now_ns, call.cursor)

    async def _load_months(
        self, partition: Partition, call: FeatureMonths | FeatureMonthsList | UnpaidList
    ) -> tuple[int, EndedMonths, int]:
        """Recount and load the months that a call reads. Return the feature's index, them, and the time."""
        feature_index = await self._feature_index_of(partition, call.feature)
        ledger, now_ns = partition.judged.ledger, self._now_ns(partition)
        check_tracks_usage(ledger.features[feature_index], call.feature)
        if isinstance(call, FeatureMonths):
            await self._parts.recounts.catch_up(partition, [(call.account_id, feature_index)])
        else:  # the first page recounts all stale chains; every page writes the pending events
            await self._parts.recounts.catch_up(partition, [] if call.cursor else ledger.stale_chains())
        ended = EndedMonths(ledger, partition.fold.month_records)
        starts = month_start_range(ledger, feature_index, call.period, now_ns)
        if isinstance(call, FeatureMonths):
            await ended.load(self._store.offload, ended.shed_months(starts), call.account_id, call.account_id)
        else:
            count = accounts_per_page(starts) + 1
            await ended.load(self._store.offload, ended.shed_months(starts), call.cursor, count=count)
        return feature_index, ended, now_ns

    async def _list_unpaid(self, partition: Partition, call: UnpaidList) -> UnpaidPage:
        feature_index, ended, now_ns = await self._load_months(partition, call)
        page = unpaid_page(ended, partition.judged.erased, feature_index, call.period, now_ns, call.cursor)
        check_feature_months_kept(partition, None, feature_index, call.period, now_ns)
        return UnpaidPage(records_with_names(partition.judged.names, page.rows), page.cursor)

    async def _list_refusals(self, partition: Partition, call: RefusalList) -> RefusalsResult:
        code = call.feature
        if call.metric_code:
            features = (record.feature for record in self._store.features.all())
            code = next(
                (one.code for one in features if any(draw.metric == call.metric_code for draw in one.draws)),
                "",
            )
            if not code:
                return RefusalsResult()
        feature_index = await self._feature_index_of(partition, code)
        await self._store.wait_applied(partition)
        return partition.refusals.refusals_of(call.account_id, feature_index, code)

    async def _entitlement_of_each(
        self, partition: Partition, call: StoreEntitlementEach
    ) -> EntitlementResults:
        """Return the entitlements of the accounts that need no recount, for which the others would wait."""
        feature_index = await self._feature_index_of(partition, call.feature)
        await self._store.estimates.wait_readable(partition, feature_index, call.account_ids)
        ledger, now_ns = partition.judged.ledger, self._now_ns(partition)
        estimator = self._store.estimates.estimator_of(partition, feature_index)
        has_stale = bool(ledger.tables.counters.item(LedgerCounters.HAS_STALE))
        return EntitlementResults(
            [
                None
                if has_stale and ledger.is_stale(account, feature_index)
                else entitlement_result(partition, account, feature_index, now_ns, estimator)
                for account in call.account_ids
            ]
        )

    async def _entitlements(
        self, partition: Partition, account: int, codes: list[str]
    ) -> dict[str, EntitlementResult]:
        """Return an account's entitlements to the given features, all as of the same instant."""
        feature_indexes = {code: await self._feature_index_of(partition, code) for code in codes}
        for feature_index in feature_indexes.values():
            await self._store.estimates.wait_readable(partition, feature_index, [account])
        await self._store.ledger_keeper.wait_recounted(
            partition, [(account, feature_index) for feature_index in feature_indexes.values()]
        )
        now_ns, estimates = self._now_ns(partition), self._store.estimates
        return {
            code: entitlement_result(
                partition, account, feature_index, now_ns, estimates.estimator_of(partition, feature_index)
            )
            for code, feature_index in feature_indexes.items()
        }
