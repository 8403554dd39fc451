"""Encodes sets of caps for the core, as `layouts.Cap` rows. Accounts with the same caps share one set."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import msgspec
import numpy as np

from tallymark_core import layouts
from tallymark_protocol import limits
from tallymark_protocol.definitions.caps import shape_of, window_of_cap
from tallymark_protocol.definitions.features import UNLIMITED, FeatureRecord
from tallymark_protocol.model import Cap
from tallymark_store.fold.growing_arrays import Arena

_WINDOWS: Final = ("clock", "day", "week", "month", "first_use")  # in the order of the core


class _Table:
    """Rows to which others are appended."""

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
    """The sets of caps that accounts have had since the features last changed.

    Attributes:
        caps: by the number of a rule; None ends a set.
    """

    def __init__(self) -> None:
        self.caps: list[Cap | None] = []
        self._sets: dict[tuple[int, bytes], int] = {}  # by feature and encoded caps, the first rule
        self._zones_of: dict[int, int] = {}
        self._rules = _Table(np.int64, layouts.Cap.WORDS)
        self._amounts = _Table(np.int64, layouts.Price.WORDS)
        self._texts = _Table(np.uint8)
        self._zones = _Table(np.int64)

    @property
    def arrays(self) -> dict[str, Any]:
        """The arrays of `tm_caps` in the core, by their names there."""
        tables = {
            "rules": self._rules,
            "amounts": self._amounts,
            "rule_texts": self._texts,
            "zones": self._zones,
        }
        return {name: table.arena.array for name, table in tables.items()}

    def first_rule(self, record: FeatureRecord, caps: Sequence[Cap]) -> int:
        """Return where the rules of a feature's caps begin. The arrays may be other ones afterwards."""
        key = record.uid, msgspec.msgpack.encode(caps)
        if key not in self._sets:
            ordered = sorted(caps, key=lambda cap: shape_of(cap, record.uid))
            rows = [*(self._row_of(record, cap) for cap in ordered), [0] * layouts.Cap.WORDS]
            self._sets[key] = self._rules.add(rows)[0]
            self.caps += [*ordered, None]
        return self._sets[key]

    def _text(self, text: str | None) -> tuple[int, int]:
        return self._texts.add(np.frombuffer(text.encode(), np.uint8)) if text else (0, 0)

    def _row_of(self, record: FeatureRecord, cap: Cap) -> list[int]:
        if record.uid not in self._zones_of:
            zone = record.zone
            self._zones_of[record.uid] = self._zones.add([len(zone.instants), *zone.instants, *zone.offsets])[
                0
            ]
        window, (key, value) = window_of_cap(cap), next(iter(cap.where.items()), ("", ""))
        named = sorted(cap.amounts, key=lambda text: (len(text.encode()), text.encode()))
        return [
            shape_of(cap, record.uid),
            _amount(cap.amount),
            _WINDOWS.index(window.kind),
            window.length_ns,
            self._zones_of[record.uid],
            cap.counts == "overage",
            cap.if_missing == "share",
            *self._text(cap.per),
            *self._text(key),
            *self._text(value),
            *self._amounts.add([(*self._text(text), _amount(cap.amounts[text])) for text in named]),
            *sorted(cap.alert_at_percent),
            *[0] * (limits.FEATURE_MARKS_MAX - len(cap.alert_at_percent)),
        ]


def _amount(amount: int | None) -> int:
    return UNLIMITED if amount is None else amount
