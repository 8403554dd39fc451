"""Loads a file: a thread reads it batch by batch, while several requests are in flight.

This module owns the events on their way from the file to the cluster, and the outcome of every row (`Tally`).
It prints nothing.

**Files that are still being written.** The reading thread may block on a pipe indefinitely. Rows that it has
read are sent immediately, responses are processed, and the caller may cancel.

**Order.** Batches in flight may overtake each other. This matters only for LATEST and COUNT_UNIQUE metrics,
and only for events with the same time; load such files with one batch in flight.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple, Protocol, cast

import msgspec
import numpy as np

from tallymark import AsyncClient, IngestError, Receipt
from tallymark.answers.entitlements import without_index
from tallymark_files.formats.tables import BadRow, Rows, Table
from tallymark_files.ingestion.earlier_ids import EarlierLoads, Known
from tallymark_files.ingestion.earlier_properties import EarlierProperties
from tallymark_files.ingestion.load_codes import LoadCodes, check_kept
from tallymark_files.ingestion.lookalike_names import confusable_names
from tallymark_files.ingestion.preview import ACCOUNTS_MAX
from tallymark_files.ingestion.rows_in_loads import RowsInLoads
from tallymark_files.ingestion.sent_by_programs import SentAsWell
from tallymark_files.ingestion.untidy_accounts import UntidyAccounts
from tallymark_files.mapping import Manner
from tallymark_files.recognition.plan import FilePlan
from tallymark_files.rows.converter import EventReader
from tallymark_files.rows.event_columns import Batch, EventColumns
from tallymark_files.rows.notations import Forms
from tallymark_files.rows.skipped import FILTERED, UNFIT
from tallymark_protocol.definitions.loads import is_part

RETRIES_MAX: Final = 5  # of a request, each as long as the client's timeout
_READ_AHEAD: Final = 2  # batches that may wait to be sent


class Tally(msgspec.Struct):
    """The outcomes so far. Where a row counts for several metrics, it is several events."""

    rows: int = 0  # read
    events: int = 0  # sent
    stored: int = 0  # events stored by this run
    duplicates: int = 0  # events stored before
    differing: int = 0  # of these, events that the file has with another value, time or property
    rejected: int = 0  # rows
    left_out: int = 0  # rows that are no usage
    unfit_sums: int = 0  # of these, rows with another sum than the rows above have
    filtered: int = 0  # of these, rows that the filter excludes
    equal: int = 0  # events that say the same as an earlier one of the file, and count as further ones
    settled: int = 0  # rows with an outcome
    metrics: set[str] = set()  # that the file's events count for
    # For warnings about names: the first `ACCOUNTS_MAX` accounts, and later ones with a hidden character.
    accounts: set[int | str] = set()
    warnings: list[str] = []  # about options, once the whole file is read


class RowSink(Protocol):
    """Takes refused rows."""

    def add(self, row: BadRow) -> None:
        """Take a row."""
        ...


class _StoppedError(Exception):
    """The loop no longer takes batches."""


class _Reading:
    """A file's batches. `run` reads them in a thread, and `next` takes them on the loop."""

    def __init__(self, rows: Iterator[Rows], reader: EventReader, tally: Tally) -> None:
        self._rows = rows
        self._reader = reader
        self._tally = tally
        self._loop = asyncio.get_running_loop()
        self._slots = threading.Semaphore(_READ_AHEAD)
        self._is_stopped = False
        self._ready: asyncio.Queue[Batch | Exception | None] = asyncio.Queue()
        self._given_up: Exception | None = None

    def run(self) -> None:
        """Read to the end, in a thread."""
        end: Exception | None = None
        try:
            for rows in self._rows:
                self._hand_over(self._reader.read(rows))
            self._tally.warnings = self._reader.finish()
        except _StoppedError:
            return
        except Exception as error:
            end = error
        self._tell(lambda: self._ready.put_nowait(end))

    def _hand_over(self, batch: Batch) -> None:
        if not batch.rows:
            return
        self._tally.rows += batch.rows
        for events in batch.events:
            if isinstance(events.accounts, list):
                has_capacity = len(self._tally.accounts) < ACCOUNTS_MAX
                self._tally.accounts.update(
                    events.accounts if has_capacity else confusable_names(events.accounts)
                )
        self._slots.acquire()
        if self._is_stopped:
            raise _StoppedError
        self._tell(lambda: self._ready.put_nowait(batch))

    def _tell(self, what: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop has ended, so no task waits for this
            self._loop.call_soon_threadsafe(what)

    async def next(self) -> Batch | None:
        """Return the next batch; None at the end.

        Raises the error of the reading, or the one passed to `give_up`.
        """
        found = await self._ready.get()
        self.check()
        if isinstance(found, Exception):
            raise found
        if found is not None:
            self._slots.release()
        return found

    def check(self) -> None:
        """Raise the error passed to `give_up`, if any."""
        if self._given_up is not None:
            raise self._given_up

    def give_up(self, error: Exception) -> None:
        """Stop taking batches because of an error, and wake the task that waits for them."""
        self._given_up = error
        self._ready.put_nowait(None)

    def stop(self) -> None:
        """Let the thread end, if it still runs."""
        self._is_stopped = True
        self._slots.release()


class _Flight(msgspec.Struct):
    """A batch on its way: its requests, and the outcomes of the events that aren't sent."""

    batch: Batch
    sent: list[tuple[EventColumns, asyncio.Task[Receipt]]] = []
    duplicates: int = 0  # events that are stored already
    differing: int = 0  # of these, events that the file has with another value, time or property
    refused: dict[int, str] = {}  # by the index of a row

    def without(self, reasons: dict[int, str]) -> Iterator[EventColumns]:
        """Yield the batch's events, and refuse those of some rows, which are given by their indexes."""
        for events in self.batch.events:
            is_refused = np.isin(events.indexes, [*reasons])
            self.refused |= {index: reasons[index] for index in events.indexes[is_refused].tolist()}
            if not is_refused.all():
                yield events.chosen(np.flatnonzero(~is_refused)) if reasons else events

    def unknown(self, events: EventColumns, known: Known | None, conflict: str) -> EventColumns:
        """Return the events that are not stored yet, and note the outcomes of the others."""
        if known is None:
            return events
        self.duplicates += int(known.is_stored.sum())
        if conflict:
            self.refused |= dict.fromkeys(events.indexes[known.conflicts].tolist(), conflict)
        else:
            self.duplicates += int(known.conflicts.sum())
            self.differing += int(known.conflicts.sum())
        return events.chosen(np.flatnonzero(~known.is_stored & ~known.conflicts))


async def load(
    client: AsyncClient,
    rows: Iterator[Rows],
    reader: EventReader,
    rejects: RowSink,
    *,
    tally: Tally,
    in_flight: int,
    request_events: int,
    earlier: EarlierLoads | None = None,
    in_loads: RowsInLoads | None = None,
    codes: LoadCodes | None = None,
    sent: SentAsWell | None = None,
    stop_reading: Callable[[], None] = lambda: None,
    on_progress: Callable[[], None] = lambda: None,
) -> None:
    """Send every row's events, and count the outcomes in `tally`.

    Batches are settled in the order of the file, so rejected rows are written in order. At the end, also
    after an error, requests in flight are waited for and counted.

    Args:
        client: a connected client.
        rows: of a table.
        reader: makes events of them.
        rejects: takes the refused rows, such as a file of them.
        tally: counts the outcomes.
        in_flight: batches that are sent at the same time.
        request_events: events of a request.
        earlier: finds events that are stored under another id.
        in_loads: finds events that loads have, so that they count already.
        codes: of the loads that the events go into; None: each metric has its own events.
        sent: finds events of an applied load that their metric has as well.
        stop_reading: ends a reading that waits for somebody to write.
        on_progress: called when more rows have an outcome.

    Raises:
        TallymarkError: a batch couldn't be stored after several tries, or the rest of the file can't be read.
            The rows that `tally` counts as settled have their outcome; loading again stores the rest and
            counts no event twice.
        NotFoundError: a later version has taken the place of the load's version that has the events.
    """
    reader.has_other_ids = earlier is not None and await earlier.may_know(reader.metrics)
    loop = asyncio.get_running_loop()
    reading, untidy = _Reading(rows, reader, tally), UntidyAccounts(client)
    slots = asyncio.Semaphore(in_flight)
    flights: asyncio.Queue[_Flight | None] = asyncio.Queue()
    sending: set[asyncio.Task[Receipt]] = set()
    settling = loop.create_task(
        _settle_all(flights, slots, tally, rejects, reader.conflict, reading, on_progress)
    )
    thread = loop.run_in_executor(None, reading.run)
    try:
        failure: Exception | None = None
        try:
            while (batch := await reading.next()) is not None:
                await slots.acquire()
                reading.check()  # batches after a failure must not overtake it
                flight = _Flight(batch, duplicates=batch.repeated)
                for events in flight.without(await untidy.refusals(batch)):
                    if earlier is not None:
                        events = flight.unknown(events, await earlier.known(batch, events), reader.conflict)
                    if in_loads is not None and len(indexes := await in_loads.known(events)):
                        flight.duplicates += len(indexes)
                        events = events.chosen(np.setdiff1d(np.arange(len(events.indexes)), indexes))
                    if codes is not None:
                        code = await codes.code_of(events.metric)
                        if sent is not None and events.metric in codes.applied:
                            events = flight.unknown(events, await sent.known(events), reader.conflict)
                        events = events._replace(metric=code)
                    for part in _parts(events, request_events):
                        task = loop.create_task(_send(client, part))
                        sending.add(task)
                        task.add_done_callback(sending.discard)
                        flight.sent.append((part, task))
                        if in_flight == 1:
                            await asyncio.gather(task, return_exceptions=True)
                flights.put_nowait(flight)
        except Exception as error:
            failure = error
        flights.put_nowait(None)
        await settling
        if failure is not None:
            raise failure
    finally:
        # The caller has cancelled. Requests in flight may be stored or not; loading again finds out.
        reading.stop()
        stop_reading()
        settling.cancel()
        for task in sending:
            task.cancel()
        on_progress()
        await thread  # the thread uses the file that the caller is about to close
        reader.close()


class Repeats(NamedTuple):
    """Finds a file's events that count already, though not under the ids that its rows have."""

    properties: EarlierProperties  # stored with other properties
    in_loads: RowsInLoads  # in loads
    sent: SentAsWell  # for a file that goes into an applied load: in the metric itself


async def load_table(
    client: AsyncClient,
    table: Table,
    plan: FilePlan,
    forms: Forms,
    manner: Manner,
    rejects: RowSink,
    *,
    tally: Tally,
    in_flight: int,
    request_events: int,
    codes: LoadCodes | None = None,
    stop_reading: Callable[[], None] = lambda: None,
    on_progress: Callable[[], None] = lambda: None,
) -> Repeats:
    """Store the events of a table as a plan has them. Arguments and errors are those of `load`."""
    mapping = plan.mapping

    def read_again(metric: str) -> Iterator[EventColumns]:
        reader = EventReader(table, mapping, manner, plan.schemas, forms)
        reader.has_other_ids = True
        try:
            for rows in table.rows(mapping.columns()):
                yield from (events for events in reader.read(rows).events if events.metric == metric)
        finally:
            reader.close()

    properties = EarlierProperties(
        client,
        plan.schemas,
        [key for key, _ in mapping.properties],
        has_source=bool(manner.source),
        read_again=read_again if forms.can_search else None,
    )
    repeats = Repeats(properties, RowsInLoads(client), SentAsWell(client))
    earlier = EarlierLoads(client, manner.source, has_ids=mapping.id is not None, properties=properties)
    try:
        await load(
            client,
            table.rows(mapping.columns()),
            EventReader(table, mapping, manner, plan.schemas, forms),
            rejects,
            tally=tally,
            in_flight=in_flight,
            request_events=request_events,
            earlier=earlier if codes is None else None,
            in_loads=repeats.in_loads if codes is None else None,
            codes=codes,
            sent=repeats.sent,
            stop_reading=stop_reading,
            on_progress=on_progress,
        )
    finally:
        earlier.close()
    return repeats


def _parts(events: EventColumns, size: int) -> Iterator[EventColumns]:
    """Cut events into requests."""
    for start in range(0, len(events.indexes), size):
        yield events if len(events.indexes) <= size else events.chosen(slice(start, start + size))


async def _send(client: AsyncClient, events: EventColumns) -> Receipt:
    """Store events. Retry after retriable failures under the same identities."""
    try:
        return await client.ingest_columns(events.metric, **events.arguments())
    except IngestError as error:
        return await retried(error)


async def retried(failed: IngestError) -> Receipt:
    """Send what is unresolved again, under the same identities, while that may help. Raises IngestError."""
    for _ in range(RETRIES_MAX):
        if not failed.retriable:
            break
        try:
            return cast("Receipt", await failed.retry())
        except IngestError as error:
            failed = error
    raise failed


async def _settle_all(
    flights: asyncio.Queue[_Flight | None],
    slots: asyncio.Semaphore,
    tally: Tally,
    rejects: RowSink,
    conflict: str,
    reading: _Reading,
    on_progress: Callable[[], None],
) -> None:
    """Take the outcomes in order. After a failure send no more batches, and raise the first error."""
    failure: Exception | None = None
    while (flight := await flights.get()) is not None:
        try:
            await _settle(flight, tally, rejects, conflict)
        except Exception as error:
            if failure is None:
                failure = error
                reading.give_up(error)
        slots.release()
        on_progress()
    if failure is not None:
        raise failure


async def _settle(flight: _Flight, tally: Tally, rejects: RowSink, conflict: str) -> None:
    batch = flight.batch
    refused = dict(flight.refused)
    tally.events += flight.duplicates + len(refused)
    tally.duplicates += flight.duplicates
    tally.differing += flight.differing
    tally.metrics.update(events.metric for events in batch.events)
    for events, task in flight.sent:
        receipt = await task
        tally.events += len(events.indexes)
        tally.stored += receipt.n_stored
        tally.duplicates += receipt.n_duplicates
        if receipt.ok:
            continue
        if is_part(events.metric):
            check_kept(receipt.rejected)
        for item in receipt.rejected:
            refused.setdefault(int(events.indexes[item.index]), without_index(item.message))
        if not conflict:
            tally.duplicates += receipt.n_conflicts
            tally.differing += receipt.n_conflicts
            continue
        for original in receipt.conflicts:
            refused.setdefault(int(events.indexes[original.index]), conflict)
    fields = batch.source.fields_of(refused) if refused else {}
    rows = [
        BadRow(batch.source.lines[index], reason, fields.get(index, ())) for index, reason in refused.items()
    ]
    for row in sorted([*batch.rejected, *rows], key=lambda row: row.line):
        tally.rejected += 1
        rejects.add(row)
    tally.left_out += batch.left_out.total()
    tally.unfit_sums += batch.left_out[UNFIT]
    tally.filtered += batch.left_out[FILTERED]
    tally.equal += batch.equal
    tally.settled += batch.rows
