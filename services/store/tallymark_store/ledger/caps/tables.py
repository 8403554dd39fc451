"""Encodes caps for the core as **rules**: `layouts.Cap` rows. Accounts with the same caps share the rules."""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from tallymark_core import layouts
from tallymark_protocol import limits
from tallymark_protocol.definitions.caps import has_limit, shape_checksum, shape_of, window_of_cap
from tallymark_protocol.definitions.features import UNLIMITED, FeatureRecord
from tallymark_protocol.model import Cap
from tallymark_store.fold.tables.growing_arrays import Arena
from tallymark_store.ledger.caps.sources import EffectiveCap
from tallymark_store.ledger.rules.cap_months import PlanMonth

# The kinds of windows, in the order of the core's enum.
_WINDOW_KINDS: Final = ("clock", "day", "week", "month", "first_use", "plan_month")
RULE_BYTES: Final = 8 * layouts.Cap.WORDS


class Shape(NamedTuple):
    """A cap's shape as the core's `tm_shape`: a checksum, and the two halves of a 128-bit digest."""

    checksum: int
    lo: int = 0
    hi: int = 0


def digest_shape(cap: Cap, feature_uid: int, month: PlanMonth | None = None) -> Shape:
    """Return a cap's shape with its digest."""
    halves = struct.unpack("<2q", shape_of(cap, feature_uid).to_bytes(16))
    return _shape_in_month(Shape(shape_checksum(cap, feature_uid), *halves), month)


def _shape_in_month(shape: Shape, month: PlanMonth | None) -> Shape:
    """Return a cap's shape, made unique to `month` if that subscription month needs separate counts."""
    if month is None or not month.key:
        return shape
    digest = hashlib.blake2b(struct.pack("<4q", *shape, month.key), digest_size=16).digest()
    return Shape(zlib.crc32(digest) or 1, *struct.unpack("<2q", digest))


class _EncodedCap(NamedTuple):
    cap: Cap
    shape: Shape
    window: int  # the kind of window: an index into `_WINDOW_KINDS`
    fields: list[int]  # the fields of the core's `tm_cap` struct, starting at `amount`


class _Rule(NamedTuple):
    number: int  # an index into `CapRules._encoded`
    is_customers: bool
    month: PlanMonth | None


class _AppendOnlyArray:
    """An append-only array."""

    def __init__(self, dtype: type[np.generic], columns: int = 1) -> None:
        self.arena = Arena(dtype, columns=columns, reserve_rows=0)
        self.count = 0

    def add(self, rows: Any) -> tuple[int, int]:
        """Append rows, and return their range."""
        start, self.count = self.count, self.count + len(rows)
        self.arena.ensure(self.count)
        if len(rows):
            self.arena.array[start : self.count] = rows
        return start, self.count


class CapRules:
    """The sets of caps that accounts have had since this object was created. Each cap is encoded once.

    Args:
        has_v13_rules: whether the log has reached rules version 13, in which shapes have digests and
            customers' caps have limits.
        has_v14_rules: whether the log has reached rules version 14, in which a cap without a limit needs no
            property.

    Attributes:
        held: the cap of each rule, by the rule's index. None ends a set.
        size: the approximate size of all sets in bytes.
    """

    def __init__(self, *, has_v13_rules: bool, has_v14_rules: bool) -> None:
        self.held: list[EffectiveCap | None] = []
        self.size = 0
        self._has_v13_rules, self._has_v14_rules = has_v13_rules, has_v14_rules
        # Maps a feature's uid and a serialised cap to the cap's index in `_encoded`.
        self._numbers: dict[tuple[int, bytes], int] = {}
        self._encoded: list[_EncodedCap] = []
        self._sets: dict[tuple[_Rule, ...], int] = {}  # the index of each set's first rule
        self._zone_starts: dict[int, int] = {}
        self._rules = _AppendOnlyArray(np.int64, layouts.Cap.WORDS)
        self._amounts = _AppendOnlyArray(np.int64, layouts.ValueRate.WORDS)
        self._texts = _AppendOnlyArray(np.uint8)
        self._zones = _AppendOnlyArray(np.int64)

    @property
    def arrays(self) -> dict[str, Any]:
        """The arrays for the core's `tm_caps`, by their field names."""
        tables = {
            "rules": self._rules,
            "amounts": self._amounts,
            "rule_texts": self._texts,
            "zones": self._zones,
        }
        return {name: table.arena.array for name, table in tables.items()}

    def first_rule(self, record: FeatureRecord, held: Sequence[EffectiveCap]) -> int:
        """Return the index of the first rule of a set of caps. Encoding a new set may reallocate `arrays`."""
        key = tuple(
            _Rule(self._encoded_index(record, one.cap), one.source == "customer", one.month) for one in held
        )
        if key not in self._sets:
            ordered = sorted(key, key=self._rule_shape)
            shared = {self._rule_shape(one) for one in ordered if not one.is_customers}
            rows = [self._encode_rule(one, is_shared=self._rule_shape(one) in shared) for one in ordered]
            self._sets[key] = self._rules.add([*rows, [0] * layouts.Cap.WORDS])[0]
            self.held += [
                EffectiveCap(self._encoded[number].cap, "customer" if is_customers else "account", 0, month)
                for number, is_customers, month in ordered
            ]
            self.held.append(None)
            self.size += RULE_BYTES * (len(rows) + 1)
        return self._sets[key]

    def _rule_shape(self, rule: _Rule) -> Shape:
        return _shape_in_month(self._encoded[rule.number].shape, rule.month)

    def _encode_rule(self, rule: _Rule, *, is_shared: bool) -> list[int]:
        encoded, month = self._encoded[rule.number], rule.month
        window = (
            (encoded.window, 0, 0, False)
            if month is None
            else (
                _WINDOW_KINDS.index("plan_month"),
                month.period.start_ns,
                month.period.end_ns,
                month.has_all_usage,
            )
        )
        bounds = self._rule_limits(is_customers=rule.is_customers, is_shared=is_shared)
        named = msgspec.msgpack.encode((encoded.cap.code, encoded.cap.amount, rule.is_customers))
        full_key = 1 << 56 | int.from_bytes(hashlib.blake2b(named, digest_size=7).digest())
        return [*self._rule_shape(rule), *bounds, full_key, *window, *encoded.fields]

    def _rule_limits(self, *, is_customers: bool, is_shared: bool) -> tuple[int, int, int]:
        """Return a rule's `values_max`, `value_bytes` and `alerts_max`.

        The stricter limits for customers don't apply to a count that a cap from another source uses too.
        """
        alerts_max = limits.CUSTOMER_ALERTS_MAX if is_customers and self._has_v13_rules else 0
        if is_shared or not self._has_v13_rules:
            return limits.CAP_VALUES_MAX, 0, alerts_max
        return limits.CUSTOMER_VALUES_MAX, limits.CUSTOMER_VALUE_BYTES, alerts_max

    def _encoded_index(self, record: FeatureRecord, cap: Cap) -> int:
        key = record.uid, msgspec.msgpack.encode(cap)
        if key not in self._numbers:
            shape = digest_shape(cap, record.uid)
            self._numbers[key] = len(self._encoded)
            self._encoded.append(
                _EncodedCap(
                    cap,
                    shape if self._has_v13_rules else Shape(shape.checksum),
                    _WINDOW_KINDS.index(window_of_cap(cap).kind),
                    self._encode_cap_fields(record, cap),
                )
            )
            self.size += len(key[1])
        return self._numbers[key]

    def _add_text(self, text: str | None) -> tuple[int, int]:
        return self._texts.add(np.frombuffer(text.encode(), np.uint8)) if text else (0, 0)

    def _encode_cap_fields(self, record: FeatureRecord, cap: Cap) -> list[int]:
        if record.uid not in self._zone_starts:
            zone = record.zone
            self._zone_starts[record.uid] = self._zones.add(
                [len(zone.instants), *zone.instants, *zone.offsets]
            )[0]
        window, (key, value) = window_of_cap(cap), next(iter(cap.where.items()), ("", ""))
        named = sorted(cap.amounts, key=lambda text: (len(text.encode()), text.encode()))
        return [
            _encoded_amount(cap.amount),
            window.length_ns,
            self._zone_starts[record.uid],
            cap.counts == "overage",
            cap.if_missing == "share" or (self._has_v14_rules and not has_limit(cap)),
            *self._add_text(cap.per),
            *self._add_text(key),
            *self._add_text(value),
            *self._amounts.add(
                [(*self._add_text(text), _encoded_amount(cap.amounts[text])) for text in named]
            ),
            *sorted(cap.alert_at_percent),
            *[0] * (limits.FEATURE_THRESHOLDS_MAX - len(cap.alert_at_percent)),
        ]


def _encoded_amount(amount: int | None) -> int:
    return UNLIMITED if amount is None else amount
