"""Determines which events also count for a derived metric, from the sources of all metrics."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tallymark_protocol.chunks.payload import C_METRIC_ENDS, C_PROPERTY_ENDS, metric_codes
from tallymark_protocol.model import EventSource
from tallymark_store.partition.prepared import Bytes, Ints

_CACHED_MAX: Final = 1_024  # the most metric tables whose results are cached


class DerivedMetrics:
    """Determines which entries of a payload's metric table also count for a derived metric."""

    def __init__(self) -> None:
        self.any_exist = False  # whether any derived metric exists
        self._derived_codes: dict[str, list[str]] = {}  # by metric code: the codes of its derived metrics
        self._cache: dict[bytes, list[tuple[int, str]]] = {}  # the results, by metric table

    def set_sources(self, sources: Iterable[tuple[str, EventSource]]) -> None:
        """Replace all sources, given as pairs of a derived metric's code and that metric's source."""
        self._derived_codes = {}
        self._cache = {}
        for code, source in sources:
            self._derived_codes.setdefault(source.metric, []).append(code)
        self.any_exist = bool(self._derived_codes)

    def derived_codes_of(self, code: str) -> list[str]:
        """Return the codes of the metrics that are derived from a metric."""
        return self._derived_codes.get(code, [])

    def find_in_payload(self, payload: Bytes, columns: Ints) -> list[tuple[int, str]]:
        """Return a pair (index in the payload's metric table, derived metric's code) per derived metric."""
        key = payload[columns[C_METRIC_ENDS] : columns[C_PROPERTY_ENDS]].tobytes()
        found = self._cache.get(key)
        if found is None:
            found = [
                (metric_index, derived)
                for metric_index, code in enumerate(metric_codes(payload, columns))
                for derived in self._derived_codes.get(code, ())
            ]
            if len(self._cache) >= _CACHED_MAX:
                self._cache.clear()
            self._cache[key] = found
        return found
