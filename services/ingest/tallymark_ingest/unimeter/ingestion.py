"""Stores the events of one Unimeter request through the SDK, and builds the response.

The SDK resends chunks under their identities, so no retry here counts an event twice. Events are durable
before the response, even if the client requests asynchronous delivery: the client couldn't detect that a
crash lost an event.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

from tallymark import AsyncClient, IngestError, InvalidRequestError, Receipt, TallymarkError
from tallymark_ingest.unimeter.events import Batch
from tallymark_ingest.unimeter.layout import INGESTED, Status
from tallymark_protocol import limits

# How long the gateway goes on with events that may be stored or not; the SDK could resend them for no longer.
SETTLE_SECONDS: Final = limits.CHUNK_RETRY_NS_MAX / 1e9


class Sent(NamedTuple):
    """A batch that was sent, and what is known of it."""

    batch: Batch
    receipt: Receipt | None  # None: the whole batch stayed unsent
    error: TallymarkError | None = None  # why some events have no outcome
    refusal: str = ""  # why the whole batch was refused

    @property
    def may_count_twice(self) -> bool:
        """Whether a repeated request could store an event of this batch again."""
        if self.batch.ids is not None or self.receipt is None:
            return False
        return bool(self.receipt.n_stored or self.receipt.unknown)

    @property
    def is_stored(self) -> bool:
        """Whether every event is in the log."""
        return self.error is None and self.receipt is not None and self.receipt.ok

    def problem(self) -> str:
        """Return why the first event that isn't stored isn't. This reads the outcome of every event."""
        if self.error is not None:
            return self.error.message
        if self.receipt is None:
            return self.refusal
        rejected = self.receipt.rejected
        return rejected[0].message if rejected else "an event with the same id has different content"

    @property
    def is_open(self) -> bool:
        """Whether a further try could settle events."""
        return isinstance(self.error, IngestError) and self.error.retriable


async def settle(sending: Iterable[Awaitable[Sent]]) -> list[Sent]:
    """Wait until a request's batches are stored.

    While some events have no outcome, and the client couldn't safely repeat its request, the gateway goes on
    with them.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + SETTLE_SECONDS
    sent = [await one for one in sending]
    while (
        any(one.is_open for one in sent)
        and any(one.may_count_twice for one in sent)
        and loop.time() < deadline
    ):
        sent = list(await asyncio.gather(*map(_again, sent)))
    return sent


async def send(connected: Callable[[], Awaitable[AsyncClient]], batch: Batch) -> Sent:
    """Send a batch by the client that `connected` returns.

    Tasks that do this send in the order in which they were made.
    """
    try:
        receipt = await (await connected()).ingest_columns(
            batch.metric_code,
            account_ids=batch.account_ids,
            values=batch.values,
            timestamps_ns=batch.timestamps_ns,
            ids=batch.ids,
            properties=batch.properties,
            operations=batch.operations,
        )
    except IngestError as error:
        return Sent(batch, error.receipt, error)
    except InvalidRequestError as error:
        return Sent(batch, None, refusal=error.message)
    except TallymarkError as error:
        return Sent(batch, None, error)
    return Sent(batch, receipt)


async def _again(sent: Sent) -> Sent:
    """Go on with a batch if that can settle events."""
    if not isinstance(sent.error, IngestError) or not sent.is_open:
        return sent
    try:
        return Sent(sent.batch, await sent.error.retry())
    except IngestError as error:
        return Sent(sent.batch, error.receipt, error)


def answer_to(sent: list[Sent]) -> tuple[Status, bytes]:
    """Return the answer to a request. It is an error where some events have no outcome, or none is stored."""
    errors = [one.error for one in sent if one.error is not None]
    if errors:
        is_repeatable = all(error.retriable for error in errors) and not any(
            one.may_count_twice for one in sent
        )
        return (Status.BUSY if is_repeatable else Status.FAILED), b""
    receipts = [one.receipt for one in sent if one.receipt is not None]
    stored = sum(receipt.n_stored for receipt in receipts)
    duplicates = sum(receipt.n_duplicates for receipt in receipts)
    if stored + duplicates == sum(len(one.batch.account_ids) for one in sent):
        status = Status.DUPLICATES if duplicates and not stored else Status.OK
    elif stored + duplicates:
        status = Status.PARTLY
    else:
        return Status.FAILED, b""
    # An offset would belong to a partition that the client doesn't know.
    return status, INGESTED.pack(stored, duplicates, 0)
