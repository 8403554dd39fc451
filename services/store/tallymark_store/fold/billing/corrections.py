"""A partition's corrections, the events that they exclude, and the adjustments to sealed totals.

Cells exclude the events in `Corrections.excluded`, and scans skip them, so the cost of a read doesn't depend
on the number of corrections. An event of a sealed period is never added to or removed from `excluded`: an
adjustment records the change instead.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterable, Iterator
from functools import cached_property
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_protocol.messages import AdjustmentInfo, Amendment, CorrectionTerms, EventChoice
from tallymark_store.distinct_values import sorted_distinct
from tallymark_store.fold.billing.correction_steps import Ints, SealedValue, Step, unpacked
from tallymark_store.fold.erased_accounts import ERASED_TEXT

NO_OFFSETS: Final[Ints] = np.zeros(0, np.int64)


class Correction(msgspec.Struct, frozen=True):
    """A correction's state in one partition. Uncommented fields accumulate the `Step` fields of that name."""

    uid: int
    terms: CorrectionTerms
    created_ns: int
    reverted_ns: int = 0  # 0: no revert has begun
    steps: int = 0  # the number of steps applied
    is_finished: bool = False  # whether the last step of the correction, or of its revert, was applied
    uids: tuple[int, ...] = ()
    times: tuple[int, int] | None = None
    accounts: dict[int, int] = {}
    covered: Ints = msgspec.field(default_factory=lambda: NO_OFFSETS)  # sorted offsets
    values: Ints = msgspec.field(default_factory=lambda: NO_OFFSETS)  # rows of `SealedValue`, flattened
    due: Ints = msgspec.field(default_factory=lambda: NO_OFFSETS)  # sorted offsets
    replaced: Ints = msgspec.field(default_factory=lambda: NO_OFFSETS)  # pairs of offsets, flattened
    kept_out: Ints = msgspec.field(default_factory=lambda: NO_OFFSETS)  # sorted offsets

    @property
    def sealed_values(self) -> Ints:
        """`values` as rows of `SealedValue`."""
        return self.values.reshape(-1, SealedValue.WORDS)

    @property
    def pairs(self) -> Ints:
        """`replaced` as rows of (event offset, replacement offset), without the rejected replacements."""
        pairs = self.replaced.reshape(-1, 2)
        found: Ints = pairs[pairs[:, 1] >= 0]
        return found

    @property
    def refused(self) -> int:
        """The number of covered events whose replacement was rejected and that have no `SealedValue` row."""
        pairs = self.replaced.reshape(-1, 2)
        return len(np.setdiff1d(pairs[pairs[:, 1] < 0, 0], self.sealed_values[:, SealedValue.OFFSET]))

    def after(self, step: Step, append_ns: int) -> Correction:
        """Return the correction with a step applied."""
        covered, values = unpacked(step.covered), unpacked(step.values, SealedValue.WORDS)
        replaced, own = unpacked(step.replaced, 2), self.sealed_values
        if step.is_revert:
            covered = sorted_difference(self.covered, covered)
            values = own[~np.isin(own[:, SealedValue.OFFSET], values[:, SealedValue.OFFSET])]
        else:
            covered, values = sorted_union(self.covered, covered), np.concatenate((own, values))
        times = [time for known in (self.times, step.times) for time in known or ()]
        return msgspec.structs.replace(
            self,
            reverted_ns=self.reverted_ns or (append_ns if step.is_revert else 0),
            steps=self.steps + 1,
            is_finished=step.is_last,
            uids=tuple(sorted({*self.uids, *step.uids})),
            times=(min(times), max(times)) if times else None,
            accounts=self.accounts if step.is_revert else self.accounts | step.accounts,
            covered=covered,
            values=values.reshape(-1),
            due=sorted_difference(sorted_union(self.due, unpacked(step.due)), replaced[:, 0]),
            replaced=np.concatenate((self.replaced, replaced.reshape(-1))),
            kept_out=sorted_union(self.kept_out, unpacked(step.kept_out)),
        )


class Corrections(msgspec.Struct, dict=True):
    """The corrections of a fold.

    Arrays and `Correction`s are replaced, never modified in place, so a thread may keep reading old ones.
    """

    by_name: dict[tuple[int, str], Correction] = {}  # by metric uid and name, oldest first
    excluded: Ints = msgspec.field(default_factory=lambda: NO_OFFSETS, name="out")  # sorted offsets of events
    # By adjustment id, oldest first: the metric's uid and the adjustment. `Adjustments` maintains this dict.
    adjustments: dict[str, tuple[int, AdjustmentInfo]] = {}
    # The overage and credits refunded for events whose grant windows the ledger no longer has, by account,
    # feature uid and start of the month.
    refunded: dict[tuple[int, int, int], int] = {}

    def __iter__(self) -> Iterator[Correction]:
        return iter(self.by_name.values())

    @cached_property
    def adjustment_ids(self) -> dict[int, list[str]]:
        """The ids in `adjustments` by account, oldest first."""
        found: dict[int, list[str]] = {}
        for name, (_, one) in self.adjustments.items():
            found.setdefault(one.change.account_id, []).append(name)
        return found

    def fixed_copy(self) -> Corrections:
        """Return a copy of `by_name` and `excluded` that stays unchanged during a long read."""
        return Corrections(dict(self.by_name), self.excluded)

    def apply_step(self, step: Step, append_ns: int) -> None:
        """Apply a correction's step."""
        key = step.uid, step.terms.name
        known = self.by_name.get(key) or Correction(step.uid, step.terms, append_ns)
        self.by_name[key] = known.after(step, append_ns)
        self.excluded = sorted_difference(
            sorted_union(self.excluded, unpacked(step.taken_out)), unpacked(step.put_back)
        )
        for account, feature, month, amount in step.refunds:
            if left := self.refunded.pop((account, feature, month), 0) + amount:
                self.refunded[account, feature, month] = left

    def erase(self, accounts: Container[int]) -> None:
        """Remove names and other texts from the corrections that were limited to one of these accounts.

        The corrected events remain excluded.
        """
        names: dict[tuple[int, str], str] = {}
        by_name, taken = {}, set(self.by_name)
        for number, (key, correction) in enumerate(self.by_name.items()):
            terms, choice = correction.terms, correction.terms.choice
            name = terms.name
            if choice.account_id in accounts:
                # The placeholder is numbered by the correction's index. A move keeps only some corrections
                # and so shifts the indexes: the number may be in use already.
                free = (f"{ERASED_TEXT}.{later}" for later in itertools.count(number))
                name = names[key] = next(
                    one for one in free if one == terms.name or (correction.uid, one) not in taken
                )
                taken.add((correction.uid, name))
                bare = EventChoice(choice.start_ns, choice.end_ns, choice.account_id)
                amendment = (
                    None
                    if terms.amendment is None
                    else Amendment(terms.amendment.value, terms.amendment.factor)
                )
                terms = CorrectionTerms(terms.metric_code, bare, amendment, name, until=terms.until)
            by_name[correction.uid, name] = (
                msgspec.structs.replace(correction, terms=terms, due=NO_OFFSETS)
                if key in names
                else correction
            )
        self.by_name = by_name
        renamed = {old: new for (_, old), new in names.items()}
        for name, (uid, one) in self.adjustments.items():
            if one.change.account_id in accounts:
                self.adjustments[name] = (
                    uid,
                    msgspec.structs.replace(one, correction=renamed.get(one.correction, one.correction)),
                )

    def exclusion_causes(self, offsets: Ints) -> dict[int, tuple[str, int]]:
        """Return which of these events are excluded from the totals, and by which correction.

        The result maps an offset to the correction's name and the offset of the event's replacement, or -1.
        """
        offsets = offsets[are_among(offsets, self.excluded)]
        if not len(offsets):
            return {}
        # The default: an event of a sealed period stays excluded after its correction is reverted.
        found = dict.fromkeys(offsets.tolist(), ("a reverted correction", -1))
        for correction in self:
            is_cause = are_among(offsets, correction.covered) | are_among(offsets, correction.kept_out)
            found |= dict.fromkeys(offsets[is_cause].tolist(), (correction.terms.name, -1))
        amending = [correction for correction in self if len(correction.replaced)]
        parents = np.concatenate([NO_OFFSETS.reshape(0, 2), *(correction.pairs for correction in amending)])
        parents = parents[parents[:, 1].argsort()]
        # A replacement may have been amended again. Follow the replacements backwards, so that every earlier
        # version of an event points to its newest replacement from a correction that isn't reverted.
        for correction in amending:
            pairs = NO_OFFSETS.reshape(0, 2) if correction.reverted_ns else correction.pairs[::-1]
            while len(pairs):
                found |= {
                    old: (correction.terms.name, new)
                    for old, new in pairs[np.isin(pairs[:, 0], offsets)].tolist()
                }
                pairs = pairs[are_among(pairs[:, 0], parents[:, 1])]
                earlier = parents[parents[:, 1].searchsorted(pairs[:, 0]), 0]
                pairs = np.column_stack((earlier, pairs[:, 1]))[earlier < pairs[:, 0]]
        return found

    def encoded(self) -> bytes:
        """Encode the state for checkpoints and digests. An empty state encodes as no bytes."""
        has_state = self.by_name or self.adjustments or self.refunded or len(self.excluded)
        return msgspec.msgpack.encode(self, enc_hook=_encode_int_array) if has_state else b""

    @classmethod
    def decoded(cls, data: bytes) -> Corrections:
        """Decode the result of `encoded`. Raises ValueError."""
        return msgspec.msgpack.decode(data, type=cls, dec_hook=_decode_int_array) if data else cls()


def excluded_offsets(corrections: Iterable[Correction]) -> Ints:
    """Return the sorted offsets of all events that these corrections exclude, even in sealed periods."""
    return np.unique(
        np.concatenate([NO_OFFSETS, *(part for one in corrections for part in (one.covered, one.kept_out))])
    )


def are_among(offsets: Ints, ascending: Ints) -> npt.NDArray[np.bool_]:
    """Return a mask of the `offsets` that occur in the sorted array."""
    if not len(ascending):
        return np.zeros(len(offsets), np.bool_)
    found: npt.NDArray[np.bool_] = ascending.take(ascending.searchsorted(offsets), mode="clip") == offsets
    return found


def sorted_union(ascending: Ints, more: Ints) -> Ints:
    """Return the sorted union of a sorted array and `more`."""
    more = sorted_distinct(more[~are_among(more, ascending)])
    return np.insert(ascending, ascending.searchsorted(more), more) if len(more) else ascending


def sorted_difference(ascending: Ints, offsets: Ints) -> Ints:
    """Return a sorted array with `offsets` removed."""
    offsets = offsets[are_among(offsets, ascending)]
    return np.delete(ascending, ascending.searchsorted(offsets)) if len(offsets) else ascending


def _encode_int_array(numbers: Ints) -> bytes:
    return numbers.astype("<i8").tobytes()


def _decode_int_array(_kind: Any, data: bytes) -> Ints:
    return np.frombuffer(data, "<i8")
