"""The gateway's part of the audit log: stores entries as events, and lists them with the coordinator's.

The coordinator's capacity is limited, so gateways also convert its oldest finished entries into events.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from tallymark_ingest.accounts.names import AccountNames, Ask
from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import encode_record, make_record
from tallymark_protocol.errors import (
    InvalidRequestError,
    NotFoundError,
    TallymarkError,
    UnavailableError,
    erased_account,
    error_from_wire,
    to_wire,
)
from tallymark_protocol.messages import (
    AuditEntry,
    AuditList,
    AuditPage,
    EventRecord,
    EventsResult,
    StoreEvents,
    StoreTotals,
    TotalsResult,
)
from tallymark_protocol.metric_kinds import AUDIT_CODE
from tallymark_protocol.model import Event
from tallymark_protocol.periods.boundaries import DAY_NS
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.permissions import Right, hide_others
from tallymark_protocol.rules import audit
from tallymark_protocol.values.identifiers import check_account_id, partition_of
from tallymark_runtime.catalogs.operations import ALL_FEATURES, KEPT_RECORDS, OperationCatalog, record_key
from tallymark_runtime.cluster.epochs import read_base
from tallymark_runtime.cluster.records import metric_key
from tallymark_runtime.coordinator import Coordinator, Delete, Put, absent
from tallymark_runtime.server.audited_changes import Actor
from tallymark_runtime.server.frame_server import call_deadline
from tallymark_runtime.stores.erased_accounts import ErasedAccounts
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.tasks import stop_tasks

_log = logging.getLogger(__name__)

_MOVED_AT_ONCE: Final = 100  # records that become events
_MOVE_RETRY_S: Final = 5.0
_WINDOW_NS: Final = 2 * limits.TIME_FUTURE_NS_MAX  # the first range of time that a list reads
_WINDOW_EVENTS: Final = 2 * limits.AUDIT_PAGE_MAX  # of a partition; a range with more is narrowed
_WIDER: Final = 8
# The time for which a repeated grant stores the entry that its first attempt has left out.
_REPEATED_NS: Final = 7 * DAY_NS
_COMMIT_POLL_S: Final = 0.005
_COMMIT_POLLS: Final = 1_000
_OTHER_KEY: Final = "(another key)"


class _Search(NamedTuple):
    """Where the events lie that may be wanted entries."""

    scopes: list[tuple[int, int | None]]  # each a partition, and an account or all
    end_ns: int = TIME_END_NS  # no counted event is timed at it or later
    # The only scope has so many counted events below an offset; None: that isn't known.
    event_count: int | None = None
    as_of: int = 0
    grants_from: int | None = 0  # no uncounted event lies below this offset; None: there is none


class GrantsRecord(NamedTuple):
    """A record of the log that has grants."""

    append_ns: int
    stored: set[str]  # the names of its grants' entries that earlier attempts have stored


class AuditLog:
    """Stores and lists entries. Close it at the end.

    Args:
        coordinator: has the metric of the entries.
        clock: tells where a list begins.
        rng: for jitter.
        partition_count: of the cluster.
        catalog: has the coordinator's entries.
        accounts: asks leaders, and knows the names of accounts.
        erased: says which accounts are erased.
        ask_leader: asks a leader once, also where no call is running.
        store: stores events. Raises TallymarkError.
        is_known: returns whether every node's release knows the audit log; until then no entry becomes an
            event.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        partition_count: int,
        catalog: OperationCatalog,
        accounts: AccountNames,
        erased: ErasedAccounts,
        ask_leader: Ask,
        store: Callable[[Sequence[Event]], Awaitable[None]],
        is_known: Callable[[], bool],
    ) -> None:
        self.is_known = is_known
        self._coordinator = coordinator
        self._clock = clock
        self._rng = rng
        self.partition_count = partition_count
        self._catalog = catalog
        self._accounts = accounts
        self._erased = erased
        self._ask_leader = ask_leader
        self._store = store
        self._revision = 0  # of the metric; 0: not read yet
        self._moving: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Stop moving entries."""
        await stop_tasks(self._moving)

    # ------------------------------------------------------------ storing

    async def open(self) -> int:
        """Create the entries' metric unless it exists, and return a coordinator revision that has it."""
        key = metric_key(AUDIT_CODE)
        while not self._revision:
            item = await self._coordinator.get(key)
            if item is None:
                read = await read_base(self._coordinator)
                put = Put(key, encode_record(make_record(read.base, audit.AUDIT_SCHEMA)))
                await self._coordinator.txn([absent(key), read.condition], [put])
            else:
                self._revision = item.mod_revision
        return self._revision

    async def add(self, entries: Iterable[AuditEntry]) -> None:
        """Store the entries of changes that are made. A list shows each once. Raises TallymarkError."""
        if self.is_known():
            await self.open()
            await self._store(
                [audit.event_of(audit.finished(entry, entry.requested_ns)) for entry in entries]
            )

    async def record_at(self, partition: int, code: str, offset: int) -> GrantsRecord:
        """Return the record that has the first grant of a metric from an offset on. Raises TallymarkError."""
        await self.open()
        question = StoreEvents(partition, None, code, 0, TIME_END_NS, offset, limit=1)
        for _ in range(_COMMIT_POLLS):
            found = await self._ask_events(question)
            if found is None or found.as_of > offset:
                break
            await asyncio.sleep(_COMMIT_POLL_S)  # the receipt of an ASYNC chunk comes before the commit
        else:
            raise UnavailableError(f"partition {partition} hasn't committed the grants yet")
        if found is None or not found.events:
            return GrantsRecord(self._clock.now_ns(), set())
        append_ns, stored = found.events[0].append_time_ns, set[str]()
        times = append_ns, append_ns + audit.GRANT_SPREAD_NS
        question = StoreEvents(partition, None, AUDIT_CODE, *times, offset, _WINDOW_EVENTS)
        while page := await self._ask_events(question):
            stored.update(entry.name for entry in _entries_in(page.events))
            if page.next_offset is None:
                break
            question = msgspec.structs.replace(question, from_offset=page.next_offset)
        return GrantsRecord(append_ns, stored)

    async def unstored(self, entry: AuditEntry, event_id: bytes) -> AuditEntry | None:
        """Return the entry for a repeated grant with an id; None if an earlier attempt has stored it.

        Raises:
            TallymarkError: the leader can't be asked.
        """
        (account,), (code,), ahead_ns = entry.accounts, entry.metrics, limits.TIME_FUTURE_NS_MAX
        partition, now_ns = partition_of(account, self.partition_count), self._clock.now_ns()
        since_ns = max(now_ns - _REPEATED_NS, 0)
        found = await self._ask_events(
            StoreEvents(partition, account, code, since_ns, now_ns + ahead_ns, event_ids=[event_id])
        )
        if found is None or not found.events:
            return None
        await self.open()
        grant = found.events[0]
        entry = audit.dated(entry, grant.append_time_ns)
        # A gateway of an earlier release names the entry after its chunk, and dates it by its own clock.
        for distance_ns in (0, ahead_ns):
            times = max(entry.requested_ns - distance_ns, 0), entry.requested_ns + distance_ns + 1
            around = await self._ask_events(
                StoreEvents(partition, account, AUDIT_CODE, *times, grant.offset, _WINDOW_EVENTS)
            )
            for one in _entries_in(around.events if around else ()):
                if one.name == entry.name or (one.metrics, one.subject) == (entry.metrics, entry.subject):
                    return None
        return entry

    async def _ask_events(self, question: StoreEvents) -> EventsResult | None:
        """Read events outside a call. Return None if the account is erased, or the feature deleted."""
        try:
            found: EventsResult = await self._ask_leader(question.partition, question, EventsResult)
        except InvalidRequestError, NotFoundError:
            return None
        return found

    def trim(self) -> None:
        """Begin to turn the coordinator's oldest entries into events, if it has too many."""
        if (self._moving is None or self._moving.done()) and self._has_too_many():
            self._moving = asyncio.get_running_loop().create_task(self._move(), context=contextvars.Context())

    def _has_too_many(self) -> bool:
        records, most = self._catalog.records, KEPT_RECORDS + _MOVED_AT_ONCE
        return (
            len(records) >= most
            and sum(one.request is None for one in records.values()) >= most
            and self.is_known()
        )

    async def _move(self) -> None:
        # Gateways that move the same entries at once only waste work.
        await asyncio.sleep(self._rng.random() / 10)
        while self._has_too_many():
            finished = [one for one in self._catalog.records.values() if one.request is None]
            oldest = sorted(finished, key=lambda one: self._catalog.item_of(one).mod_revision)[
                :_MOVED_AT_ONCE
            ]
            try:
                await self.open()
                entries = [one.entry for one in oldest if not one.is_repeat]
                erased = await self._erased.among(
                    [account for entry in entries for account in entry.accounts]
                )
                await self._store([event for entry in entries for event in _events_of(entry, erased)])
                deleted = await self._coordinator.txn(
                    [], [Delete(record_key(one.entry.name)) for one in oldest]
                )
                await self._catalog.wait_revision(deleted.revision)
            except TallymarkError as error:
                _log.warning("audit log entries can't be moved out of the coordinator yet: %s", error.message)
                await asyncio.sleep(_MOVE_RETRY_S)

    # ------------------------------------------------------------ listing

    async def page(self, call: AuditList, actor: Actor, running: Callable[[], list[AuditEntry]]) -> AuditPage:
        """Return the entries that a caller asks for and may see.

        `running` returns those of unfinished operations.
        """
        if not 1 <= call.limit <= limits.AUDIT_PAGE_MAX:
            raise InvalidRequestError(f"limit must be 1 to {limits.AUDIT_PAGE_MAX}, not {call.limit}")
        if call.account_id is not None:
            check_account_id(call.account_id)
        await self._catalog.renew()
        found: dict[tuple[int, str], AuditEntry] = {}
        # Of an entry's copies the first counts: a later one may name another key.
        met: set[tuple[int, str]] = set()

        def take(entries: Iterable[AuditEntry]) -> None:
            for entry in entries:
                if (position := _position(entry)) not in met:
                    met.add(position)
                    if (shown := _shown(entry, actor)) is not None and _is_wanted(shown, call):
                        found[position] = shown

        take(running())
        start_ns = 0
        if not call.only_running:
            take(
                one.entry
                for one in self._catalog.records.values()
                if one.request is None and not one.is_repeat
            )
            if self._revision or await self._coordinator.get(metric_key(AUDIT_CODE)) is not None:
                start_ns = await self._read_back(
                    call, take, lambda since_ns: sum(one.requested_ns >= since_ns for one in found.values())
                )
        entries = sorted(
            (one for one in found.values() if one.requested_ns >= start_ns), key=_position, reverse=True
        )
        following = (
            _position(entries[call.limit - 1])
            if len(entries) > call.limit
            else (start_ns, "")
            if start_ns
            else None
        )
        entries = entries[: call.limit]
        names: dict[int, str] = {}
        # An operation may wait for that very leader.
        with contextlib.suppress(*([TallymarkError] if call.only_running else [])):
            names = await self._accounts.names_of(
                {account for entry in entries for account in entry.accounts}
            )
        return AuditPage(entries, names, following)

    async def _read_back(
        self, call: AuditList, take: Callable[[Iterable[AuditEntry]], None], count_since: Callable[[int], int]
    ) -> int:
        """Read ever earlier ranges of time, until a page is full or half the call's time is over.

        Return the start of the last range.
        """
        loop, width_ns = asyncio.get_running_loop(), _WINDOW_NS
        until_s = (loop.time() + call_deadline()) / 2
        search, seen = await self._search_for(call.account_id), 0
        end_ns = self._clock.now_ns() + limits.TIME_FUTURE_NS_MAX
        if search.grants_from is None:
            end_ns = min(end_ns, search.end_ns)
        first_end_ns = end_ns = end_ns if call.before is None else max(min(call.before[0] + 1, end_ns), 0)
        while (
            end_ns > 0
            and count_since(end_ns) <= call.limit
            and (end_ns >= first_end_ns - 1 or loop.time() < until_s)
        ):
            start_ns = max(end_ns - width_ns, 0)
            has_counted = seen != search.event_count and start_ns < search.end_ns
            offset = 0 if has_counted else search.grants_from or 0
            pages = await asyncio.gather(
                *(self._read(one, start_ns, end_ns, offset) for one in search.scopes)
            )
            if width_ns > 1 and any(page.next_offset is not None for page in pages):
                width_ns = max((end_ns - start_ns) // _WIDER, 1)
                continue
            events = [event for page in pages for event in page.events]
            take(_entries_in(events))
            seen += sum(event.offset < search.as_of and event.value != audit.UNCOUNTED for event in events)
            if seen == search.event_count and search.grants_from is None:
                return 0
            is_sparse = all(len(page.events) < _WINDOW_EVENTS // _WIDER for page in pages)
            end_ns, width_ns = start_ns, width_ns * (_WIDER if is_sparse else 1)
        return end_ns

    async def _search_for(self, account: int | None) -> _Search:
        """Return where an account's entries lie; for None, anybody's."""
        if account is None:
            return _Search([(partition, None) for partition in range(self.partition_count)])
        if await self._erased.among([account]):
            accounts = dict.fromkeys((account, audit.NO_ACCOUNT))
            return _Search([(partition_of(one, self.partition_count), one) for one in accounts])
        partition = partition_of(account, self.partition_count)
        question = StoreTotals(partition, AUDIT_CODE, account, [(0, TIME_END_NS)])
        found: TotalsResult = await self._accounts.ask_leader(partition, question, TotalsResult)
        stats = found.rows[0].stats
        end_ns = 0 if stats.last_event_at is None else stats.last_event_at + limits.TIME_FUTURE_NS_MAX + 1
        return _Search([(partition, account)], end_ns, stats.count, found.as_of, found.grants_from)

    async def _read(
        self, where: tuple[int, int | None], start_ns: int, end_ns: int, from_offset: int
    ) -> EventsResult:
        question = StoreEvents(*where, AUDIT_CODE, start_ns, end_ns, from_offset, _WINDOW_EVENTS)
        try:
            found: EventsResult = await self._accounts.ask_leader(question.partition, question, EventsResult)
        except InvalidRequestError as error:
            if erased_account(error) is None:
                raise
            return EventsResult([], None, 0)
        return found


def _events_of(entry: AuditEntry, erased: Collection[int]) -> list[Event]:
    """Return an event for each of an entry's accounts, so that none is left once all are erased.

    An erased account takes no events.
    """
    accounts = [one for one in entry.accounts if one not in erased] or [audit.NO_ACCOUNT]
    events = (audit.event_of(audit.without_erased(entry, erased), account) for account in accounts)
    # Callers name their operations, and may choose the name of an earlier entry.
    return [msgspec.structs.replace(event, id=f"{entry.name} {entry.requested_ns}") for event in events]


def _entries_in(events: Iterable[EventRecord]) -> Iterable[AuditEntry]:
    return filter(None, (audit.entry_in(event.properties) for event in events))


def _position(entry: AuditEntry) -> tuple[int, str]:
    return entry.requested_ns, entry.name


def _is_wanted(entry: AuditEntry, call: AuditList) -> bool:
    return (
        (call.account_id is None or call.account_id in entry.accounts)
        and call.key in {None, entry.key}
        and (call.before is None or _position(entry) < call.before)
    )


def _shown(entry: AuditEntry, actor: Actor) -> AuditEntry | None:
    """Return an entry as a caller may see it; None unless the caller's key covers the change."""
    permissions, error = actor.permissions, entry.error
    metrics = [
        code
        for code in entry.metrics
        if code != ALL_FEATURES and (permissions.metrics is None or code in permissions.metrics)
    ]
    if entry.kind.startswith("key_") and Right.ADMIN not in permissions.rights:
        return None
    if permissions.accounts is not None and not (
        entry.accounts and permissions.accounts.keys() >= {*entry.accounts}
    ):
        return None
    # The entry's later metrics are derived metrics.
    if permissions.metrics is not None and metrics[:1] != (entry.metrics[:1] or None):
        return None
    if error is not None:
        failure = error_from_wire(error.code, error.retriable, error.message, error.details)
        hide_others(failure, permissions.metrics)
        error = to_wire(failure)
    is_bound = permissions.accounts is not None or permissions.metrics is not None
    key = _OTHER_KEY if is_bound and entry.key not in {"", actor.key} else entry.key
    return msgspec.structs.replace(entry, key=key, metrics=metrics, error=error)
