"""Reads pages of alerts that are older than the in-memory windows from their partitions' leaders.

A few reads per partition run concurrently, and the rest are queued. A page is identified by its partition,
its start position and its filter; readers that want the same page share it. A page isn't tied to a call:
under load a reader gets alerts from other partitions before its page arrives, and calls again. A page, or its
position in the queue, is therefore kept for a while after its last reader leaves, and the reader's next call
finds it. The number of retained pages is limited; the page that has been unused longest is evicted first.

If a partition's leader has been unresponsive for a long time, readers get an error at once instead of being
queued.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final, Protocol

import msgspec

from tallymark_alerts.counters import AlertsCounters
from tallymark_alerts.filters import Filter
from tallymark_alerts.stores import Stores
from tallymark_protocol.errors import TallymarkError, UnavailableError
from tallymark_protocol.messages import AlertsResult, StoreAlerts
from tallymark_protocol.values.partitions import Partitioning
from tallymark_runtime.monitoring.instruments import count_in

PAGE_RECORDS: Final = 1_000  # records per read from a store
# Of one partition at one time; several, so that an unreadable page doesn't hold up the others.
READS_MAX: Final = 2
READ_S: Final = 5.0  # the longest time for a read
READ_AGAIN_S: Final = 0.25  # pause after a failed read
LINE_AGAIN_S: Final = 1.0  # pause after a line was broken up
KEPT_S: Final = 60.0  # how long a page without readers is kept: a slow reader comes back in that time
KEPT_WEIGHT_MAX: Final = 500_000  # of all pages without readers; an account or code in a filter weighs 1
RECORD_WEIGHT: Final = 8  # the weight of a record


class Waking(Protocol):
    """A reader that waits for a page."""

    def wake(self) -> None:
        """Let the reader look again."""
        ...


class Page(msgspec.Struct, eq=False):
    """One page, from the first request for it."""

    number: int  # its partition
    position: int  # the position at which it begins
    wanted: Filter
    limit: int
    answer: AlertsResult | None = None  # the records; None until they are read
    # Why the read failed. The page ends soon after, and can be requested again.
    error: TallymarkError | None = None
    is_over: bool = False  # the page is dropped, and changes no more
    read: asyncio.Task[None] | None = None  # the running read
    timer: asyncio.TimerHandle | None = None  # drops the page if its read failed or it has no readers
    waiters: dict[Waking, None] = {}  # the readers that wait for it
    weight: int = 0  # its weight among the pages without readers

    @property
    def is_under_way(self) -> bool:
        """Whether the page is being read, and so will come or fail in time."""
        return self.read is not None and self.answer is None

    @property
    def key(self) -> tuple[int, int, Any]:
        """The page's identity.

        The limit is no part of it, because a reader may come back with another one.
        """
        return self.number, self.position, self.wanted.key


class Pages:
    """The pages of an instance; see the module's docstring. Close it at the end.

    Args:
        stores: the stores to read from.
        partitioning: of the cluster.
        counters: the instance's counters.
        is_lost: returns whether a partition's leader hasn't answered for long.
        kept_weight_max: the largest weight of all pages without readers.
    """

    def __init__(
        self,
        stores: Stores,
        *,
        partitioning: Partitioning,
        counters: AlertsCounters,
        is_lost: Callable[[int], bool],
        kept_weight_max: int = KEPT_WEIGHT_MAX,
    ) -> None:
        self._stores = stores
        self._partitioning = partitioning
        self._counters = counters
        self._is_lost = is_lost
        self._kept_weight_max = kept_weight_max
        self._loop = asyncio.get_running_loop()
        self._pages: dict[tuple[int, int, Any], Page] = {}  # by key, without those that are over
        # Pages that wait for their read.
        self._lines: list[dict[Page, None]] = [{} for _ in range(partitioning.partition_count)]
        self._read_counts = [0] * partitioning.partition_count  # reads under way
        # Pages without readers, the one left longest ago first.
        self._kept: OrderedDict[Page, None] = OrderedDict()
        self._kept_weight = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def __len__(self) -> int:
        """Return the number of pages: kept, failed a moment ago, in line, and being read."""
        return len(self._pages)

    async def close(self) -> None:
        """Stop reading, and drop all pages."""
        self._is_closed = True
        tasks = list(self._tasks)
        for page in list(self._pages.values()):
            self._end(page)
        await asyncio.gather(*tasks, return_exceptions=True)

    # ------------------------------------------------------------ for readers

    def find(self, number: int, position: int, wanted: Filter) -> Page | None:
        """Return a page that a reader has asked for before, or None."""
        return self._pages.get((number, position, wanted.key)) if self._pages else None

    def ask(self, number: int, position: int, wanted: Filter, limit: int, waiter: Waking) -> Page:
        """Read a page unless it exists, and wake the waiter when it comes or fails.

        Call `leave` afterwards.
        """
        page = self.find(number, position, wanted)
        if page is None:
            page = Page(number, position, wanted, min(limit, PAGE_RECORDS))
            self._pages[page.key] = page
            page.waiters[waiter] = None
            self._lines[number][page] = None
            self._go_on(number)
        else:
            self._use(page)
            page.waiters[waiter] = None
        return page

    def leave(self, page: Page, waiter: Waking) -> None:
        """Note that a reader has stopped waiting for a page, though it may come back."""
        page.waiters.pop(waiter, None)
        if not page.waiters and not page.is_over and page.error is None:
            self._keep(page)

    def take(self, page: Page, waiter: Waking, count: int) -> AlertsResult:
        """Return at most the first `count` alerts of a page that has been read, and keep the others.

        The result has the position to go on from.
        """
        answer = page.answer
        assert answer is not None, "the page has been read"
        page.waiters.pop(waiter, None)
        if not page.waiters:
            self._end(page)
        if count >= len(answer.alerts):
            return answer
        assert count > 0, "the reader has room"
        taken = answer.alerts[:count]
        position = taken[-1].position + 1
        if self.find(page.number, position, page.wanted) is None:
            rest = Page(page.number, position, page.wanted, page.limit)
            rest.answer = AlertsResult(answer.alerts[count:], answer.next_position, more=answer.more)
            self._pages[rest.key] = rest
            self._keep(rest)
        return AlertsResult(taken, position, more=True)

    # ------------------------------------------------------------ what is kept

    def _keep(self, page: Page) -> None:
        """Keep a page without readers."""
        page.timer = self._loop.call_later(KEPT_S, self._end, page)
        self._kept[page] = None
        self._weigh(page)

    def _weigh(self, page: Page) -> None:
        """Count the weight of a page without readers, and drop other such pages if all weigh too much."""
        records = len(page.answer.alerts) if page.answer is not None else 0
        weight = 1 + page.wanted.name_count + RECORD_WEIGHT * records
        self._kept_weight += weight - page.weight
        page.weight = weight
        while self._kept_weight > self._kept_weight_max:
            self._end(next(iter(self._kept)))

    def _use(self, page: Page) -> None:
        """Take a page from those without readers, because a reader wants it again or it is over."""
        if page in self._kept:
            del self._kept[page]
            self._kept_weight -= page.weight
            page.weight = 0
            if page.timer is not None:
                page.timer.cancel()
                page.timer = None

    def _end(self, page: Page) -> None:
        """Drop a page, and let its readers look again."""
        if page.is_over:
            return
        self._use(page)
        if page.timer is not None:
            page.timer.cancel()
        page.is_over = True
        del self._pages[page.key]
        self._lines[page.number].pop(page, None)
        if page.read is not None:
            page.read.cancel()
        self._wake(page)

    def _wake(self, page: Page) -> None:
        for waiter in page.waiters:
            waiter.wake()

    # ------------------------------------------------------------ reads

    def _go_on(self, number: int) -> None:
        """Start as many reads of a partition as may run."""
        line = self._lines[number]
        while line and self._read_counts[number] < READS_MAX and not self._is_closed:
            page = next(iter(line))
            del line[page]
            self._read_counts[number] += 1
            page.read = self._loop.create_task(self._read(page))
            self._tasks.add(page.read)
            page.read.add_done_callback(self._read_done(page))
        if line and self._is_lost(number):
            error = UnavailableError(f"this instance has lost the leader of partition {number}")
            for page in list(line):
                del line[page]
                self._fail(page, error, LINE_AGAIN_S)

    def _read_done(self, page: Page) -> Callable[[asyncio.Task[None]], None]:
        def done(task: asyncio.Task[None]) -> None:
            # Here and not in the task: a task that is cancelled before it starts never runs.
            page.read = None
            self._tasks.discard(task)
            self._read_counts[page.number] -= 1
            if not task.cancelled() and (error := task.exception()) is not None:
                if not isinstance(error, TallymarkError):
                    error = UnavailableError(f"{type(error).__name__}: {error}")
                count_in(self._counters.catch_up_failures, int(error.code))
                self._fail(page, error, READ_AGAIN_S)
            elif page.answer is None:
                self._end(page)
            self._go_on(page.number)

        return done

    async def _read(self, page: Page) -> None:
        number = page.number
        accounts = [
            account for account in page.wanted.accounts if number in self._partitioning.partitions_of(account)
        ]
        question = StoreAlerts(
            number,
            from_position=page.position,
            limit=page.limit,
            account_ids=sorted(accounts),
            metric_codes=sorted(page.wanted.metrics),
        )
        answer = await self._stores.read(question, self._loop.time() + READ_S)
        self._counters.catch_up_reads += 1
        if answer.next_position <= page.position:
            raise UnavailableError(f"partition {number} ends before position {page.position}")
        page.answer = answer
        if page in self._kept:
            self._weigh(page)
        self._wake(page)

    def _fail(self, page: Page, error: TallymarkError, rest_s: float) -> None:
        """Give a page an error, and don't read it again for a moment."""
        if page.is_over:
            return
        self._use(page)
        page.error = error
        page.timer = self._loop.call_later(rest_s, self._end, page)
        self._wake(page)
