"""The ledger as the store uses it: applies log records, rolls them back, and reads balances."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from tallymark_core.layouts import LedgerCounters
from tallymark_core.library import core
from tallymark_protocol.definitions.features import UNLIMITED, FeatureRecord
from tallymark_protocol.definitions.payments import Payment
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_store.fold import SchemaTable
from tallymark_store.fold.billing.correction_steps import Charges, Step
from tallymark_store.fold.rules import (
    NEVER,
    V12_PLANS_AND_BILLS,
    V13_EXACT_CAPS,
    V14_PRORATED_WINDOWS,
    V15_DERIVED_BILLINGS,
    V15_EXACT_PRORATION,
    V15_LONG_CAP_WINDOWS,
    V15_SHED_SHORTENED_MONTHS,
    VERSION,
    LogRules,
)
from tallymark_store.ledger.caps.legacy_budgets import budget_upgrade
from tallymark_store.ledger.features.feature_rows import FeatureRows
from tallymark_store.ledger.features.metric_uses import Loads
from tallymark_store.ledger.features.versions import RecountStart, Versions
from tallymark_store.ledger.grants.balances import (
    PRESENT,
    Balance,
    FeatureBalance,
    feature_balance_of,
    grant_balances_of,
    next_usable_grant_ns,
)
from tallymark_store.ledger.records import (
    AlertCheck,
    DropPendingEvents,
    LedgerChange,
    LowerRates,
    PaceAlerts,
    Recount,
    RefusalAlerts,
    Renewal,
    SetBilling,
    SetCaps,
    SetRecharges,
    SetReturned,
    SubscriptionChanges,
)
from tallymark_store.ledger.recount.replay import windows_with_replay
from tallymark_store.ledger.recount.spanning_reservations import SpanningReservations
from tallymark_store.ledger.rules.recharges import AccountRecharges
from tallymark_store.ledger.state import LedgerState
from tallymark_store.ledger.storage.arrays import Bytes, Ints
from tallymark_store.ledger.storage.legacy_opening_balances import clear_prepaid
from tallymark_store.ledger.storage.payments import PaymentChange
from tallymark_store.ledger.storage.pending_events import PendingEvents
from tallymark_store.ledger.storage.tables import Tables
from tallymark_store.ledger.updates import batches, billing_records, draws, subscription_records, voids
from tallymark_store.ledger.updates.cap_corrections import counted_since_ns, subtract_reverted_loads
from tallymark_store.ledger.updates.lowered_costs import apply_lowered_costs
from tallymark_store.ledger.updates.pace_alerts import apply_pace_alerts
from tallymark_store.ledger.updates.recharges import set_recharges
from tallymark_store.ledger.updates.recount_records import apply_recounts
from tallymark_store.ledger.updates.refusal_alerts import apply_refusal_alerts


class Ledger(LedgerState):
    """The ledger of one replica of a partition.

    `LedgerState` has the data. This class adds what needs the modules that work on that data: it hands each
    log record to its module in `updates`, and computes balances, which may take a replay from `recount`.

    Attributes:
        spanning_reservations: how much of the reservations is covered by windows that have ended.
    """

    def __init__(self, salt: int = 0) -> None:
        super().__init__(salt)
        self.spanning_reservations = SpanningReservations(self)
        self._balance_buffer: Ints = np.zeros(4, np.int64)  # the output of `core.read_balance`

    # ------------------------------------------------------------ features and rules

    def put_feature(self, record: FeatureRecord, offset: int, append_ns: int, version: int) -> None:
        """Apply the FEATURE record at `offset`, where the log has the rules `version`."""
        is_new = self.feature_index_of(record.uid) < 0
        if version >= V12_PLANS_AND_BILLS:
            self.feature_times[offset] = append_ns
            if is_new and record.tracking_uids is not None:
                self.recount_starts[record.uid] = RecountStart(offset, append_ns, has_opening_balance=False)
        self.restore_features([(offset, record)])
        self.enable_recounts(offset, append_ns, version)

    def restore_features(self, records: list[tuple[int, FeatureRecord]]) -> None:
        """Add FEATURE records with their offsets to `feature_log`, and rebuild what is derived from them."""
        if not self.feature_log:
            self.tables, self.caps = Tables(self._salt), None
            self.pending_events = PendingEvents(self.tables)
        self.feature_log += records
        self._refresh_features()

    def use_rules(self, rules: LogRules) -> None:
        """Adopt the rules that apply at the end of the log."""
        self.billings.use_rules(rules)
        self.prorates_by_windows = rules.version >= V14_PRORATED_WINDOWS
        self.sheds_shortened_months = rules.version >= V15_SHED_SHORTENED_MONTHS
        self.derives_billings = rules.version >= V15_DERIVED_BILLINGS
        self.exact_proration_ns = rules.exact_proration_ns if rules.version >= V15_EXACT_PRORATION else NEVER
        if (self.terms_ns, self._budget_upgrade) != (rules.terms_ns, budget_upgrade(rules)):
            self.terms_ns, self._budget_upgrade = rules.terms_ns, budget_upgrade(rules)
            if self.features:
                self._refresh_features()
        cap_rules = rules.version >= V13_EXACT_CAPS, rules.version >= V15_LONG_CAP_WINDOWS
        if (self._has_v13_rules, self.has_long_cap_windows) != cap_rules:
            self._has_v13_rules, self.has_long_cap_windows = cap_rules
            self._refresh_caps()

    def enable_recounts(self, offset: int, append_ns: int, version: int) -> None:
        """From rules version 12 on, start to recount each feature with usage tracking that isn't recounted.

        The current rows of such a feature become its opening balance.
        """
        if self.features:
            self.tables.set_fields(billings=self.billings.native)
        feature_indexes = [
            feature_index
            for feature_index, record in enumerate(self.features)
            if record.tracking_uids is not None
            and not record.deleted
            and record.uid not in self.recount_starts
        ]
        if version < V12_PLANS_AND_BILLS or not feature_indexes:
            return
        self.opening_balances = self.opening_balances.with_features_added(self.tables, feature_indexes)
        clear_prepaid(self.tables, feature_indexes, offset)
        self.recount_starts |= {
            self.features[feature_index].uid: RecountStart(offset, append_ns, has_opening_balance=True)
            for feature_index in feature_indexes
        }
        self._refresh_features()

    def _refresh_features(self) -> None:
        self.features = list({record.uid: record for _, record in self.feature_log}.values())
        self._feature_indexes = {
            record.uid: feature_index for feature_index, record in enumerate(self.features)
        }
        self.versions = Versions(
            self.feature_log, self.feature_times, self.recount_starts, self.backdated_rates.values()
        )
        self.feature_rows = FeatureRows(self.features, self.versions, self.terms_ns)
        self.tables.set_fields(
            features=self.feature_rows.array,
            billings=self.billings.native,
            tranches_ns=self.terms_ns,
            histories_ns=self.histories_ns,
            has_v14_alerts=int(self._budget_upgrade is not None),
        )
        self.metrics.schema_changes = -1
        self.spanning_reservations.forget_all()
        self.needs_alert_check = True
        self._refresh_caps()

    # ------------------------------------------------------------ applying other records

    def apply(
        self,
        data: Bytes,
        columns: Ints,
        schemas: SchemaTable,
        verdicts: Bytes | None,
        base_offset: int,
        append_ns: int,
        *,
        version: int = VERSION,
    ) -> None:
        """Apply an event batch: its accepted events create grants, draw on them, or void earlier events.

        `version` is the version of the log's rules at the batch's offset (`fold.rules`).
        """
        batches.apply_batch(self, data, columns, schemas, verdicts, base_offset, append_ns, version=version)

    def apply_change(
        self, change: LedgerChange, offset: int, append_ns: int, *, version: int = VERSION
    ) -> None:
        """Apply the LEDGER record at `offset`."""
        self.feature_rows.move_to(append_ns)
        match change:
            case SetBilling():
                billing_records.set_billing(self, change, offset, append_ns)
            case SubscriptionChanges():
                subscription_records.apply_subscriptions(self, change, offset, append_ns)
            case SetCaps():
                self._set_caps(change, offset, append_ns)
            case SetRecharges():
                set_recharges(self, change, offset, append_ns)
            case SetReturned():
                since_ns = min(change.since_ns or append_ns, append_ns)
                noted = PaymentChange(
                    change.grant, since_ns, Payment(returned=change.returned), is_missed=True
                )
                self.payments.add(change.account, noted, offset)
            case Recount() if self.is_recounted(feature_index := self.feature_index_of(change.feature)):
                apply_recounts(self, change, feature_index, offset, append_ns, version=version)
                for recount in change.accounts:
                    self.spanning_reservations.forget(recount.account, feature_index)
            case PaceAlerts() if self.is_recounted(feature_index := self.feature_index_of(change.feature)):
                apply_pace_alerts(self.tables, self.notes, feature_index, change.alerts, offset, append_ns)
            case LowerRates() if self.is_recounted(
                feature_index := self.feature_index_of(change.rates.feature)
            ):
                apply_lowered_costs(self, change, feature_index, offset, append_ns)
                self.backdated_rates[offset] = change.rates
                self.versions = self.versions.with_backdated_rates(change.rates)
                self.metrics.schema_changes = -1
            case RefusalAlerts():
                apply_refusal_alerts(self, change.shortages, offset, append_ns)
            case AlertCheck() if (feature_index := self.feature_index_of(change.feature)) >= 0:
                draws.check_alerts(self, change.accounts, feature_index, offset, append_ns)
            case Renewal() if (feature_index := self.feature_index_of(change.feature)) >= 0:
                draws.renew_windows(self, change.accounts, feature_index, offset, append_ns)
            case DropPendingEvents() if self.features:
                self.pending_events.record_written(offset, change.end)

    def _set_caps(self, change: SetCaps, offset: int, append_ns: int) -> None:
        former = self.account_caps.of(change.account, change.feature)
        if self._has_v13_rules:
            since_ns = counted_since_ns(self, [change.account], append_ns)
            self.account_caps.record_replaced_caps(change, offset, append_ns, since_ns)
        self.account_caps.put(change.account, change.feature, change.caps, offset)
        self.invalidate_account_caps(change.account, {change.feature})
        if self.caps is not None and (feature_index := self.feature_index_of(change.feature)) >= 0:
            self.caps.free_replaced_caps(change, former, feature_index, offset, append_ns)

    def recount_switched_loads(self, schemas: SchemaTable, before: Loads, offset: int, last_ns: int) -> None:
        """Make recounts due for the loads that the SCHEMA record at `offset` has applied or reverted.

        `before` is the value of `loads` before that record, and `last_ns` is the previous record's append
        time.
        """
        self.sync_metrics(schemas)
        self.urgent_recounts = {}
        if switched := before.applied ^ self.loads.applied:
            usages = self.tables.usages
            usages = usages[np.isin(usages["source"], list(switched))]
            subtract_reverted_loads(
                self, usages[np.isin(usages["source"], list(before.applied))], offset, last_ns
            )
            chains = zip(usages["account"].tolist(), usages["feature"].tolist(), strict=True)
            self.urgent_recounts = dict.fromkeys([*chains, *self.shed.chains_with_loads(switched)])
            firsts = [
                core.first_grant(self.tables.native, account, feature_index)
                for account, feature_index in self.urgent_recounts
            ]
            self.tables.make_stale(offset, np.array(firsts, np.int64))

    def apply_correction(self, step: Step, offset: int, append_ns: int) -> Charges:
        """Apply the correction step at `offset`. Return the changes to `Step.refunded`."""
        return voids.apply_correction(self, step, offset, append_ns)

    def erase(self, accounts: list[int], offset: int, append_ns: int) -> None:
        """End the subscriptions of erased accounts; remove their caps, recharges and dimension values."""
        for account in accounts:
            if account in self.recharges.accounts:
                self.recharges.put(account, AccountRecharges(), offset)
            self.account_caps.erase(account, offset)
            for feature_index in range(len(self.features)) if self.reservations else ():
                for key, held in list(self.reservations.of(account, feature_index).items()):
                    if held.properties:
                        self.reservations.put(
                            offset, account, feature_index, key, held._replace(properties=b"")
                        )
        if self.caps is not None:
            self.caps.erase(accounts, offset)
        changes = [
            change
            for account in accounts
            for change in self.subscriptions.ending_changes(
                account, append_ns + 1, has_facts=self.terms_ns != NEVER
            )
        ]
        if changes:
            self.apply_change(SubscriptionChanges(changes), offset, append_ns)

    def erase_texts(self, accounts: list[int], offset: int) -> None:
        """Remove the texts of erased accounts' subscriptions and grants, and the codes of their own caps."""
        records = [record for _, record in self.feature_log]
        common = {cap.code for one in records for cap in one.feature.caps}
        common |= {cap.code for one in records if one.plan for cap in one.plan.allowance.caps}
        kept = {account: common | self.subscriptions.plan_cap_codes(account) for account in accounts}
        self.account_caps.erase_codes(kept, offset)
        for account in accounts:
            self.subscriptions.erase_texts(account, offset)
            self.marks.erase_labels(account, offset)
            self.payments.erase_ids(account, offset)

    # ------------------------------------------------------------ commit and rollback

    @property
    def change_bytes(self) -> int:
        """The memory use of the undo logs, which are kept until their records are folded."""
        if not self.feature_log:
            return 0
        return self.tables.change_bytes + (0 if self.caps is None else self.caps.counts.change_bytes)

    def commit(self, end_offset: int, append_ns: int) -> None:
        """Trim the undo logs below `end_offset`. The last committed record was appended at `append_ns`."""
        self.subscriptions.commit(end_offset)
        self.shed.commit(end_offset)
        self.notes.commit(end_offset)
        if self.caps is not None:
            self.account_caps.commit(end_offset)
            self.caps.counts.commit(end_offset, append_ns)
        if self.feature_log:
            self.reservations.commit(end_offset, append_ns)
            self.marks.commit(end_offset)
            self.payments.commit(end_offset)
            self.recharges.commit(end_offset)
            self.tables.commit(end_offset)
            self.pending_events.commit(end_offset)

    def roll_back(self, folded_offset: int) -> None:
        """Undo the changes of the records from an offset on, as after a lost leadership."""
        self.billings.roll_back(folded_offset)
        self.subscriptions.roll_back(folded_offset)
        self.account_caps.roll_back(folded_offset)
        if self.caps is not None:
            self.caps.counts.roll_back(folded_offset)
        if not self.feature_log:
            return
        self.reservations.roll_back(folded_offset)
        self.pending_events.roll_back(folded_offset)
        self.tables.roll_back(folded_offset)
        self.feature_log = [(offset, record) for offset, record in self.feature_log if offset < folded_offset]
        self.feature_times = {
            offset: time_ns for offset, time_ns in self.feature_times.items() if offset < folded_offset
        }
        self.recount_starts = {
            uid: one for uid, one in self.recount_starts.items() if one.offset < folded_offset
        }
        self.marks.roll_back(folded_offset)
        self.payments.roll_back(folded_offset)
        self.recharges.roll_back(folded_offset)
        self.backdated_rates = {
            offset: one for offset, one in self.backdated_rates.items() if offset < folded_offset
        }
        self.notes.roll_back(folded_offset)
        self.shed.roll_back(folded_offset)
        self.urgent_recounts = {}
        self._refresh_features()
        self.opening_balances = self.opening_balances.only_features(
            [self.feature_index_of(uid) for uid in self.recount_starts]
        )

    # ------------------------------------------------------------ balances

    def balance(self, account: int, feature_index: int, append_ns: int, time_ns: int) -> FeatureBalance:
        """Return an account's balance of a feature for an event at `time_ns`, stored at `append_ns`."""
        self.feature_rows.move_to(append_ns)
        core.read_balance(self.tables.native, account, feature_index, append_ns, self._balance_buffer)
        left, resets_ns, over, overage_max = self._balance_buffer.tolist()
        if append_ns < resets_ns and append_ns <= time_ns:
            found = FeatureBalance(left, resets_ns, over, overage_max)
        else:  # the event is late, or a window has ended and no event has renewed its row
            tracks_usage = self.features[feature_index].tracking_uids is not None
            found = feature_balance_of(
                self.grant_balances(account, feature_index, append_ns),
                append_ns,
                time_ns,
                tracks_usage=tracks_usage,
            )
        return (
            self._with_reservations(found, account, feature_index, append_ns, time_ns)
            if self.reservations.may_have_open(append_ns)
            else found
        )

    def _with_reservations(
        self, found: FeatureBalance, account: int, feature_index: int, append_ns: int, time_ns: int
    ) -> FeatureBalance:
        """Add an account's reservations to its balance.

        A late event competes with the reservations that were made from the same ended windows.
        """
        held = reserved = self.reservations.total(account, feature_index, append_ns)
        if not reserved:
            return found
        ended = self.spanning_reservations.of(account, feature_index, append_ns)
        if not found.draws_on & PRESENT:
            held = reserved = ended.reserved_at(time_ns)
        elif ended.covered and not ended.reserved_at(time_ns):
            held -= ended.covered
        return tuple.__new__(FeatureBalance, (*found[:4], held, found.draws_on, reserved, found.is_too_old))

    def current_balances(
        self, accounts: npt.NDArray[np.uint64], feature_indexes: Ints, append_ns: int
    ) -> list[FeatureBalance | None]:
        """Return `balance` for many events that aren't late, with one call of the core.

        An entry is None if the account's window has ended. The caller must then call `balance`.
        """
        self.feature_rows.move_to(append_ns)
        buffers = np.zeros((len(feature_indexes), 4), np.int64)
        core.read_balances(
            self.tables.native, accounts, feature_indexes, len(feature_indexes), append_ns, buffers
        )
        found = [
            # `FeatureBalance(…)` would run a function in Python.
            tuple.__new__(FeatureBalance, (left, resets_ns, over, most, 0, PRESENT, 0, False))
            if append_ns < resets_ns
            else None
            for left, resets_ns, over, most in buffers.tolist()
        ]
        if self.reservations.may_have_open(append_ns):
            for at, (account, feature_index, one) in enumerate(
                zip(accounts.tolist(), feature_indexes.tolist(), found, strict=True)
            ):
                if one is not None:
                    found[at] = self._with_reservations(one, account, feature_index, append_ns, append_ns)
        return found

    def maybe_below(
        self, accounts: list[int], amounts: Mapping[int, int], feature_index: int, now_ns: int
    ) -> list[int]:
        """Return those of some accounts that have less left than their amount, or whose balance is unsure."""
        count = len(accounts)
        if not count:
            return []
        self.feature_rows.move_to(now_ns)
        numbers, found = np.array(accounts, np.uint64), np.zeros((count, 4), np.int64)
        core.read_balances(self.tables.native, numbers, np.full(count, feature_index), count, now_ns, found)
        left, resets_ns = found[:, 0], found[:, 1]
        is_low = (left < np.fromiter(map(amounts.get, accounts), np.int64, count)) & (left != UNLIMITED)
        low: list[int] = numbers[is_low | (resets_ns <= now_ns)].tolist()
        if self.tables.counters.item(LedgerCounters.HAS_STALE):
            return sorted({*low, *(one for one in accounts if self.is_stale(one, feature_index))})
        return low

    def grant_balances(self, account: int, feature_index: int, now_ns: int) -> list[Balance]:
        """Return the balance of each of an account's grants. `now_ns` is not before the last record."""
        return grant_balances_of(
            map(self.tables.grant, self.tables.chain(account, feature_index)),
            windows_with_replay(self, account, feature_index),
            now_ns,
        )

    def next_grant_ns(self, account: int, feature_index: int, now_ns: int) -> int:
        """Return when an account next gets another usable grant, as when a trial ends or a plan starts."""
        grants = map(self.tables.grant, self.tables.chain(account, feature_index))
        if any(
            now_ns < int(grant[edge]) < TIME_END_NS
            for grant in grants
            for edge in ("starts_ns", "expires_ns")
        ):
            return next_usable_grant_ns(self.grant_balances(account, feature_index, now_ns), now_ns)
        return TIME_END_NS
