"""Meter the messages of an at-least-once queue, so that each message counts exactly once.

Three rules are enough:

  - The event id is the message id, so a redelivered message is a duplicate, whichever consumer receives it.
  - The consumer acknowledges a message only after Tallymark's receipt arrives, so an earlier crash causes a
    redelivery.
  - A rejected event goes to a dead letter list, because an unchanged retry would be rejected again.

Run it against a server (`tallymark dev`): python examples/queue_consumer.py [host:port]
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections import deque
from dataclasses import dataclass, field

from tallymark import AggType, AlreadyExistsError, AsyncClient, Event, IngestError, MetricSchema, PeriodType

EMAILS = MetricSchema(code="emails_sent", agg_type=AggType.SUM, period_type=PeriodType.LIFETIME)
BATCH_MESSAGES = 100


@dataclass(frozen=True)
class Message:
    """A queue message: a body, and an id that stays the same across deliveries."""

    id: str
    customer: int
    metric: str
    recipients: int


@dataclass
class Queue:
    """A stand-in for SQS, Pub/Sub or RabbitMQ: it redelivers a message until the message is acknowledged."""

    ready: deque[Message] = field(default_factory=deque)
    in_flight: dict[str, Message] = field(default_factory=dict)

    def receive(self, count: int) -> list[Message]:
        """Take up to `count` messages. They stay in flight until they are acknowledged."""
        taken = [self.ready.popleft() for _ in range(min(count, len(self.ready)))]
        self.in_flight.update((message.id, message) for message in taken)
        return taken

    def acknowledge(self, message: Message) -> None:
        """Remove a message that was handled."""
        self.in_flight.pop(message.id, None)

    def redeliver(self) -> None:
        """Redeliver the messages in flight, as a queue does after a consumer's visibility timeout."""
        self.ready.extend(self.in_flight.values())
        self.in_flight.clear()


class Crash(Exception):
    """A crash at the worst moment: the events are counted, but the messages aren't acknowledged yet."""


class Consumer:
    """Receives messages in batches, meters them, and acknowledges them."""

    def __init__(self, queue: Queue, client: AsyncClient) -> None:
        self.n_stored = 0
        self.n_duplicates = 0
        self.dead_letters: list[tuple[Message, str]] = []
        self._queue = queue
        self._client = client

    async def run(self, *, crash_after_batches: int | None = None) -> None:
        """Work until the queue is empty."""
        batches = 0
        while messages := self._queue.receive(BATCH_MESSAGES):
            await self._flush(messages, acknowledge=batches != crash_after_batches)
            batches += 1

    async def _flush(self, messages: list[Message], *, acknowledge: bool) -> None:
        events = [
            Event(
                account_id=message.customer,
                metric_code=message.metric,
                value=message.recipients,
                id=message.id,
            )
            for message in messages
        ]
        try:
            receipt = await self._client.ingest(events)
        except IngestError as error:
            # The messages are not acknowledged, so the queue redelivers them, and their ids make them count
            # once. Without a queue that redelivers, `await error.retry()` resends exactly the unresolved
            # events.
            print(f"not metered for now: {error}", file=sys.stderr)
            return
        self.n_stored += receipt.n_stored
        self.n_duplicates += receipt.n_duplicates
        refused = [(entry.index, entry.message) for entry in receipt.rejected]
        refused += [(entry.index, "the same id was used for something else") for entry in receipt.conflicts]
        self.dead_letters += [(messages[index], reason) for index, reason in refused]
        if not acknowledge:
            raise Crash
        for message in messages:
            self._queue.acknowledge(message)


async def run(address: str) -> dict[str, int]:
    """Fill a queue, let one consumer crash, and let a second consumer finish. Return the counted emails."""
    queue = Queue()
    for number in range(1_000):
        queue.ready.append(
            Message(f"m-{number}", customer=number % 4, metric=EMAILS.code, recipients=1 + number % 3)
        )
    queue.ready.append(Message("m-typo", customer=1, metric="emails.sent", recipients=5))

    async with AsyncClient([address]) as client:
        try:
            await client.metrics.create(EMAILS)
        except AlreadyExistsError as error:
            if not error.identical:
                raise
        first = Consumer(queue, client)
        try:
            await first.run(crash_after_batches=3)
        except Crash:
            print(
                f"first consumer:  {first.n_stored} stored, then it died before acknowledging the last batch"
            )
        queue.redeliver()
        second = Consumer(queue, client)
        await second.run()
        print(f"second consumer: {second.n_stored} stored, {second.n_duplicates} known already")
        for message, reason in second.dead_letters:
            print(f"dead letter:     {message.id}: {reason}")
        total = 0
        for customer in range(4):
            usage = await client.query_realtime(customer, EMAILS.code)
            total += usage.value.sum
            print(f"customer {customer}:      {usage.value.sum} emails in {usage.value.count} messages")
    return {
        "first": first.n_stored,
        "second": second.n_stored,
        "known": second.n_duplicates,
        "dead": len(second.dead_letters),
        "left": len(queue.ready) + len(queue.in_flight),
        "emails": total,
    }


def main(address: str) -> dict[str, int]:
    """Run the example against the server at `address`."""
    return asyncio.run(run(address))


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else os.environ.get("TALLYMARK_SERVER", "localhost:7001"))
