"""Finds the waiting readers whose filters match an alert record. Pure.

A **filter** lists accounts and metric codes; no accounts means all accounts, and no codes means all metrics.
Waiting readers are indexed by filter, and filters by their accounts and codes. The readers for a new record
are found by account, by metric, or among the filters that have neither, without scanning the other filters.
Subscribers return with the same filter at every call, so a filter is kept for a while after its last reader
leaves. The cost of adding and removing a reader then doesn't grow with the size of the filter.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from tallymark_protocol.errors import BackpressureError
from tallymark_protocol.messages import AlertRecord
from tallymark_protocol.values.partitions import Partitioning

NAMES_MAX: Final = 500_000  # accounts and codes of all kept filters; idle filters are dropped first


class Filter:
    """A filter by accounts and metric codes; an empty kind means all.

    Attributes:
        partitions: the partitions with alerts of the accounts, in order; empty, for all partitions, if the
            filter has no accounts.
        is_all: whether every record matches.
    """

    __slots__ = ("accounts", "is_all", "key", "metrics", "partitions")

    def __init__(self, accounts: Iterable[int], metrics: Iterable[str], partitioning: Partitioning) -> None:
        self.accounts = frozenset(accounts)
        self.metrics = frozenset(metrics)
        self.is_all = not self.accounts and not self.metrics
        self.key = self.accounts, self.metrics
        self.partitions = tuple(
            sorted({one for account in self.accounts for one in partitioning.partitions_of(account)})
        )

    def matches(self, record: AlertRecord) -> bool:
        """Return whether a record matches."""
        return (not self.accounts or record.account_id in self.accounts) and (
            not self.metrics or record.metric_code in self.metrics
        )

    @property
    def name_count(self) -> int:
        """The number of accounts and codes."""
        return len(self.accounts) + len(self.metrics)


class _FilterWaiters[W]:
    """A filter, and the readers that wait with it."""

    __slots__ = ("filter", "waiters")

    def __init__(self, wanted: Filter) -> None:
        self.filter = wanted
        self.waiters: dict[W, None] = {}  # in order of arrival


class Matching[W]:
    """The waiting readers, by filter. A waiter is any object that can be a key."""

    def __init__(self, names_max: int = NAMES_MAX) -> None:
        self.name_count = 0
        self._names_max = names_max
        self._entries: dict[Any, _FilterWaiters[W]] = {}  # by the filter's key
        self._idle: dict[Any, None] = {}  # keys of entries without a waiter, the longest idle first
        # Filters that have accounts, by each of them.
        self._by_account: dict[int, dict[_FilterWaiters[W], None]] = {}
        self._by_metric: dict[str, dict[_FilterWaiters[W], None]] = {}  # filters that have codes only
        self._all: dict[_FilterWaiters[W], None] = {}  # filters that have neither
        self._count = 0

    def __len__(self) -> int:
        """Return the number of waiters."""
        return self._count

    def filter_count(self) -> int:
        """Return the number of kept filters."""
        return len(self._entries)

    def add(self, wanted: Filter, waiter: W) -> None:
        """Add a waiter.

        Raises:
            BackpressureError: the filters of all waiters have too many accounts and codes.
        """
        entry = self._entries.get(wanted.key)
        if entry is None:
            entry = self._enter(wanted)
        self._idle.pop(wanted.key, None)
        assert waiter not in entry.waiters, "a waiter waits once"
        entry.waiters[waiter] = None
        self._count += 1

    def remove(self, wanted: Filter, waiter: W) -> None:
        """Remove a waiter."""
        entry = self._entries[wanted.key]
        del entry.waiters[waiter]
        self._count -= 1
        if not entry.waiters:
            self._idle[wanted.key] = None

    def waiting(self, records: Sequence[AlertRecord]) -> Iterator[W]:
        """Yield the waiters for any of these records, some more than once.

        Don't add or remove waiters meanwhile.
        """
        metrics_of: dict[int, set[str]] = {}
        for record in records:
            metrics_of.setdefault(record.account_id, set()).add(record.metric_code)
        for account, codes in metrics_of.items():
            for entry in self._by_account.get(account, ()):
                metrics = entry.filter.metrics
                if entry.waiters and (not metrics or not metrics.isdisjoint(codes)):
                    yield from entry.waiters
        if self._by_metric:
            for metric in dict.fromkeys(record.metric_code for record in records):
                for entry in self._by_metric.get(metric, ()):
                    yield from entry.waiters
        for entry in self._all:
            yield from entry.waiters

    def everybody(self) -> Iterator[W]:
        """Yield all waiters."""
        for entry in self._entries.values():
            yield from entry.waiters

    def _enter(self, wanted: Filter) -> _FilterWaiters[W]:
        needed = wanted.name_count
        while self.name_count + needed > self._names_max and self._idle:
            self._forget(next(iter(self._idle)))
        if self.name_count + needed > self._names_max:
            raise BackpressureError(
                "the filters of all waiting subscribers have too many accounts and metrics"
            )
        entry: _FilterWaiters[W] = _FilterWaiters(wanted)
        self._entries[wanted.key] = entry
        self.name_count += needed
        if wanted.accounts:
            for account in wanted.accounts:
                self._by_account.setdefault(account, {})[entry] = None
        elif wanted.metrics:
            for metric in wanted.metrics:
                self._by_metric.setdefault(metric, {})[entry] = None
        else:
            self._all[entry] = None
        return entry

    def _forget(self, key: Any) -> None:
        del self._idle[key]
        entry = self._entries.pop(key)
        wanted = entry.filter
        self.name_count -= wanted.name_count
        if wanted.accounts:
            for account in wanted.accounts:
                _leave(self._by_account, account, entry)
        elif wanted.metrics:
            for metric in wanted.metrics:
                _leave(self._by_metric, metric, entry)
        else:
            del self._all[entry]


def _leave(index: dict[Any, dict[Any, None]], key: Any, entry: object) -> None:
    entries = index[key]
    del entries[entry]
    if not entries:
        del index[key]
