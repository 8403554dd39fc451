"""The versioned rules by which a partition's events are judged and folded, and the records that change them.

The meaning of a record never changes after it is written. New semantics therefore begin at a RULES record,
and events at lower offsets keep the old semantics, on every replica and after every restart. A leader writes
the record only when every store with a replica supports the new rules, so that stores of two releases agree
during an upgrade.

Every log begins with version 1. Each later version applies from its first offset on:

- Version 2: LATEST and COUNT_UNIQUE order events by the earlier of event time and append time. A repeated
  event id, whether duplicate or conflict, extends the time for which the id is remembered. A new version of a
  metric includes the clock changes of its time zone.
- Version 3: the log may contain NAMES records (`partition.account_names`).
- Version 4: the log may contain FEATURE records (`ledger`).
- Version 5: SCHEMA records may have parts (`fold.metrics.parts`).
- Version 6: voided events refund what they used of a feature (`ledger.updates.legacy_refunds`), and a
  one-time grant adds to the feature's default allowance.
- Version 7: overage that a grant has retained since it ended is refunded before other grants are, and a grant
  ends no earlier than the change that ends it.
- Version 8: a FEATURE record may have rates that depend on a dimension.
- Version 9: a SCHEMA record may have retired thresholds, a FEATURE record may enable monthly usage and
  overage tracking (`ledger`), and the log may contain LEDGER records.
- Version 10: the log may contain CORRECTION records (`fold.billing.correction_steps`), and a NAMES record may
  erase accounts (`fold.erased_accounts`).
- Version 11: a metric may use the aggregations from MIN on, the log may contain THRESHOLDS records
  (`fold.alerts.reached_totals`), and a correction may give a sealed value to an event that it covers
  (`corrections.plans`).
- Version 12: features with monthly tracking are recounted (`ledger.features.versions`), the billing months of
  accounts have cells (`fold.metrics.billing_days`), and accounts may subscribe to plans and have caps
  (`ledger`).
- Version 13: a new count of a cap belongs to its shape's digest, not to its checksum, no two labels share
  a number, and the counts, alerts and labels of customers' caps have limits (`ledger.caps`). Voids,
  corrections and reverted loads change the counts that have their events (`ledger.updates.cap_corrections`).
  Subscriptions have facts and terms (ADR 47). Amounts over time have level cells (`fold.level_cells`). The
  audit log's entries of grants are in no cell (ADR 53).
- Version 14: the first version of release 0.2.0. A grant whose credits a join has moved accepts a new amount
  or expiry, which a gateway forwards to the credits (`ledger.updates.grant_changes`). A new window or grant
  rearms alert thresholds even if a recount is the first record to see it (`ledger.updates.recount_records`).
  A prorated phase has the time that was paid for, in place of amounts (`ledger.rules.proration`).
  Budgets count in the months of the invoiced subscription, and have alerts (`ledger.caps`). A refusal raises
  the alert at 100 %, and a scheduled pause saves the alert state (`ledger.updates`).
  The first paid month after a trial has its own counts of caps (`ledger.rules.cap_months`).
  A cap without a limit refuses no take that lacks its property (`ledger.caps.tables`).
  Erased accounts lose the texts of their subscriptions and the codes of their caps (`Ledger.erase_texts`).
- Version 15: the version of release 0.3.0. An event is a duplicate of an equal event under the other form
  of its id (`partition.other_forms`).
  A reservation knows its block, and another block may take it over (ADR 75).
  Voids and reverted loads reach the start of a cap's month, even after 32 days
  (`ledger.updates.cap_corrections`). A new anchor that lengthens a month also lengthens its counts,
  as soon as it is scheduled (`ledger.rules.cap_months`). The next billing month has its own counts
  (`ledger.caps.shared_counts`).
  An erased dimension value is never found again, and values may move to a file (ADR 77).
  A NAMES record may have the times of finished erasures (ADR 79).
  A grant may have a payment, and an account may have rules for recharges (ADR 81).
  An erasure settles the account, and a closing stores the roll-forward of paid credits (ADR 83).
  A grant may have a priority (`ledger.rules.draw_order`).
  Prorated changes add up before their sum is rounded (`ledger.rules.prorated_grants`).
  The allowance for a window's unpaid rest doesn't roll over (`ledger.grants.windows`).
  Billing days, and the anchors and trials' ends that depend on other calls, follow from the facts (ADR 80).
  An adjustment may be divided or reopened, and knows the times of its usage (ADR 82).
  An event may have the verdict MONTH_LOST, and a record may name whose changes a lost month lacks (ADR 59).

After an earlier state of a log is restored, the log begins a new **history** (`engine.histories`): its alerts
get names and positions that no alert in the lost part had. After a backup is restored, the periods that were
open at the end of the restored log stay open until an operator ends the restore, so that applications can
resend the events that they sent after the backup.

The rules also have the **horizons** of retention (`fold.retention`). They are announced first, and from then
on the judge refuses the changes that they seal. A later record deletes the months before them.

The rules of a partition created by a move to more partitions (`tallymark_protocol.values.partitions`) include
its predecessors. No record adds them: the partition's log begins after a checkpoint that contains them.

As with its metrics, a partition keeps two instances of its rules: one at the judge's offset and one at the
fold's offset.
"""

from __future__ import annotations

from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.definitions.caps import has_budget_alerts
from tallymark_protocol.definitions.features import FeatureRecord, has_newer_rates
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_protocol.periods.horizons import NO_HORIZONS, Horizons
from tallymark_protocol.release import DATA_FORMAT

# Each constant is the first version with the named behaviour. One version can have several names.
V2_HISTORIES: Final = 2  # also ordering by order time (`event_order`)
V3_ACCOUNT_NAMES: Final = 3
V4_FEATURES: Final = 4
V5_METRIC_PARTS: Final = 5
V6_VOID_REFUNDS: Final = 6
# A void refunds to each grant at most what the event is known to have drawn from that grant.
V7_EXACT_REFUNDS: Final = 7
V8_RATES_BY_DIMENSION: Final = 8
V9_MONTHLY_USAGE: Final = 9  # also billing days and retired thresholds
V10_CORRECTIONS: Final = 10
V10_ERASURES: Final = 10
V11_AMOUNTS_OVER_TIME: Final = 11  # also minima and averages
# An amendment that is rejected because its period is sealed becomes an adjustment.
V11_LATE_AMENDMENTS: Final = 11
V12_PLANS_AND_BILLS: Final = 12  # also recounts of the ledger, and caps
V13_EXACT_CAPS: Final = 13  # caps of different shapes never share a count
V13_TERMS: Final = 13  # an allowance belongs to a subscription's paid term
V13_LEVEL_CELLS: Final = 13
V13_FILES_BY_MONTH: Final = 13  # every replica accepts snapshots with separate cell files for each month
V13_MONTH_RECORDS: Final = 13
V13_RETENTION: Final = 13
V13_UNCOUNTED_ENTRIES: Final = 13  # the audit log's entries for grants are counted in no cell
V13_PACE_ALERTS: Final = 13
V14_UNCHECKED_TAKES: Final = 14  # the ledger counts the takes that were served unchecked
V14_FORWARDED_CHANGES: Final = 14  # a change of a grant follows the credits that a join has moved
V14_REARMING_RECOUNTS: Final = 14
V14_PRORATED_WINDOWS: Final = 14  # also `on_upgrade`, `trial_overage`, and the rollover of years
V14_BUDGETS: Final = 14  # budgets follow the invoiced subscription; budgets and refusals raise alerts
V14_GRANT_MARKS: Final = 14  # a grant can be paid, and can have a label
V14_BACKDATED_RATES: Final = 14
V14_DEBT: Final = 14
V14_BALANCE_HISTORIES: Final = 14
V14_ERASED_TEXTS: Final = 14
V14_RENEWALS: Final = 14  # records of their own renew the windows that a large payload needs
V14_MARKUPS: Final = 14  # also `else_by`, and more draws and rates
V15_OTHER_FORMS: Final = 15  # an event counts once under the ids 101 and "101"
V15_TAKEOVERS: Final = 15
V15_DIMENSION_FILES: Final = 15  # also erased values without a text
V15_FILED_ERASURES: Final = 15
V15_ERASED_SETS: Final = 15  # the entries of erased accounts' sets are no part of the state
V15_PAYMENTS: Final = 15  # a grant can have a price
V15_PRIORITIES: Final = 15  # a grant can have a priority
V15_RECHARGES: Final = 15
V15_ROLL_FORWARDS: Final = 15  # also erasures that end grants, and write debt off
V15_EXACT_PRORATION: Final = 15
V15_SHED_SHORTENED_MONTHS: Final = 15  # the recount that cuts a month short can also shed that month
V15_LONG_CAP_WINDOWS: Final = 15  # counts follow a month that a new anchor or zone has made longer
V15_DERIVED_BILLINGS: Final = 15  # billing days follow from the facts of subscriptions
V15_CARRIERS: Final = 15  # the log may contain `Restated` records
V15_LOST_MONTHS: Final = 15
VERSION: Final = DATA_FORMAT  # the newest version that this release supports
NEVER: Final = 2**63 - 1  # an offset that no log reaches


def version_for(record: FeatureRecord) -> int:
    """Return the lowest rules version that supports this FEATURE record."""
    if has_budget_alerts(record.feature.caps):
        return V14_BUDGETS
    if record.feature.carry_debt is not None:
        return V14_DEBT
    if has_newer_rates(record.feature):
        return V14_MARKUPS
    if record.plan is not None or record.feature.caps:
        return V12_PLANS_AND_BILLS
    if record.tracking_uids is not None:
        return V9_MONTHLY_USAGE
    return V8_RATES_BY_DIMENSION if record.feature.has_prices else V4_FEATURES


class RaiseVersion(msgspec.Struct, frozen=True, tag="version", forbid_unknown_fields=True):
    """Events after this record follow the rules of this version."""

    version: int


class BeginHistory(
    msgspec.Struct, frozen=True, tag="history", forbid_unknown_fields=True, omit_defaults=True
):
    """The log was restored to an earlier state, and continues from there."""

    name: int  # the new history's random name, above 0
    began_ns: int  # when the history began, by the leader's clock
    epoch: int  # the epoch in which the history began
    restored_ns: int = -1  # the append time at the restored log's end; -1: no `EndRestore` is needed


class EndRestore(msgspec.Struct, frozen=True, tag="end_restore", forbid_unknown_fields=True):
    """Ends a restore: periods are sealed by each event's append time again."""


class AnnounceHorizons(msgspec.Struct, frozen=True, tag="announce_horizons", forbid_unknown_fields=True):
    """Announces that the months before these horizons will be deleted.

    Announcing earlier horizons withdraws the previous announcement.
    """

    horizons: Horizons


class DeleteMonths(msgspec.Struct, frozen=True, tag="delete_months", forbid_unknown_fields=True):
    """The months before these horizons are deleted."""

    horizons: Horizons


# The content of a RULES record.
Change = RaiseVersion | BeginHistory | EndRestore | AnnounceHorizons | DeleteMonths


class Predecessor(msgspec.Struct, frozen=True, array_like=True):
    """The partition that held this partition's accounts before a move."""

    partition: int
    end: int  # the exclusive end offset of the predecessor's log


class LogRules(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The rules in force at an offset: the result of applying all earlier RULES records."""

    version: int = 1
    ordered_from: int = NEVER  # the first offset under version 2
    ordered_since: int = NEVER  # the append time of the record before that offset; see `event_order`
    history: int = 0  # the name of the present history; 0: the partition's first one
    history_epoch: int = 0  # the epoch in which the present history began
    # Until a restore is ended, periods are sealed as of this append time. -1: no restore is in progress.
    restored_ns: int = -1
    predecessors: tuple[Predecessor, ...] = ()  # the oldest first
    bills_ns: int = NEVER  # the append time of the record that begins version 12
    # The offset of that record, if the log was upgraded from versions 2 to 11. Metrics created below this
    # offset come from a release without bills.
    bills_offset: int = 0
    # Windows and months that start at this instant or later follow version 13. It is 0 in a log that had no
    # features by then.
    terms_ns: int = NEVER
    uncounted_from: int = NEVER  # the first offset from which audit entries of grants are in no cell
    # The append time and the offset of the record that begins version 14, if the log could have caps by then.
    budgets_ns: int = 0
    budgets_offset: int = 0
    # The append time of the record that begins version 15, if the log had version 14 by then.
    exact_proration_ns: int = 0
    horizons: Horizons = NO_HORIZONS  # the horizons that apply to reads; they never move back
    announced: Horizons = NO_HORIZONS  # the horizons that apply to changes; never before `horizons`
    announced_ns: int = 0  # the append time of the last announcement

    @property
    def inherited_end(self) -> int:
        """The end offset of the log inherited from predecessors, or 0 without predecessors."""
        return self.predecessors[-1].end if self.predecessors else 0

    def origin(self, partition: int, offset: int) -> int:
        """Return the partition that first stored the event at `offset`: a predecessor, or `partition`."""
        return next((former.partition for former in self.predecessors if offset < former.end), partition)

    def origins(self, partition: int, offsets: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return the partition that first stored the event at each of these offsets."""
        numbers = np.array([*(former.partition for former in self.predecessors), partition])
        return numbers[np.searchsorted([former.end for former in self.predecessors], offsets, side="right")]

    def after(self, change: Change, offset: int, append_ns: int) -> LogRules:
        """Return the rules after a RULES record at `offset` that was appended at `append_ns`."""
        if isinstance(change, EndRestore):
            return msgspec.structs.replace(self, restored_ns=-1)
        if isinstance(change, AnnounceHorizons):
            announced = change.horizons.later(self.horizons)
            return msgspec.structs.replace(self, announced=announced, announced_ns=append_ns)
        if isinstance(change, DeleteMonths):
            horizons = change.horizons.later(self.horizons)
            return msgspec.structs.replace(self, horizons=horizons, announced=horizons.later(self.announced))
        if isinstance(change, BeginHistory):
            restored_ns = self.restored_ns if change.restored_ns < 0 else self.sealing_ns(change.restored_ns)
            return msgspec.structs.replace(
                self, history=change.name, history_epoch=change.epoch, restored_ns=restored_ns
            )
        if change.version <= self.version:
            return self
        return self._upgrade_to_version(change.version, offset, append_ns)

    def _upgrade_to_version(self, version: int, offset: int, append_ns: int) -> LogRules:
        """Return the rules upgraded to `version`, recording where each newly reached version begins."""
        changes = {
            "ordered_from": min(self.ordered_from, offset + 1),
            "ordered_since": min(self.ordered_since, append_ns),
        }
        if version >= V12_PLANS_AND_BILLS:
            changes["bills_ns"] = min(self.bills_ns, append_ns)
        if FIRST.version < self.version < V12_PLANS_AND_BILLS <= version:
            changes["bills_offset"] = offset
        if self.version < V13_TERMS <= version:
            changes["terms_ns"] = append_ns if self.version >= V4_FEATURES else 0
        if V12_PLANS_AND_BILLS <= self.version < V14_BUDGETS <= version:
            changes |= {"budgets_ns": append_ns, "budgets_offset": offset}
        if V14_PRORATED_WINDOWS <= self.version < V15_EXACT_PRORATION <= version:
            changes["exact_proration_ns"] = append_ns
        if version >= V13_UNCOUNTED_ENTRIES:
            changes["uncounted_from"] = min(self.uncounted_from, offset + 1)
        return msgspec.structs.replace(self, version=version, **changes)

    def sealing_ns(self, append_ns: int) -> int:
        """Return the time that decides whether a period is sealed, for an event appended at `append_ns`."""
        return append_ns if self.restored_ns < 0 else min(append_ns, self.restored_ns)


FIRST: Final = LogRules()  # the rules of an empty log

_encode = msgspec.msgpack.Encoder().encode
_decode_change = msgspec.msgpack.Decoder(Change).decode
_decode_rules = msgspec.msgpack.Decoder(LogRules).decode


def encode_change(change: Change) -> bytes:
    """Return the payload of a RULES record."""
    return _encode(change)


def decode_change(payload: bytes) -> Change:
    """Return the change in a RULES record.

    Raises:
        RemoteProtocolError: a later release has written the record, or its bytes are damaged.
    """
    try:
        change = _decode_change(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RemoteProtocolError(f"this software can't read a record of the log's rules: {error}") from error
    if isinstance(change, RaiseVersion) and not 1 <= change.version <= VERSION:
        raise RemoteProtocolError(
            f"the log follows rules of version {change.version}; this software knows versions up to {VERSION}"
        )
    return change


def encode_rules(rules: LogRules) -> bytes:
    """Return the bytes of a partition's rules, for its checkpoint."""
    return _encode(rules)


def decode_rules(data: bytes) -> LogRules:
    """Return a partition's rules from its checkpoint.

    Raises:
        ValueError: the bytes aren't a partition's rules.
    """
    return _decode_rules(data)
