"""The HTTP connection to a sender's endpoint, with the address checks, DNS lookups and limits of webhooks."""

from __future__ import annotations

import asyncio
from typing import Final
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from tallymark_alerts.senders.kinds import KINDS
from tallymark_alerts.senders.ports import Answer, Reply, Report, Verdict
from tallymark_alerts.senders.records import Sender
from tallymark_alerts.senders.redaction import without_secrets
from tallymark_alerts.senders.stripe import meter_events
from tallymark_alerts.webhooks.sender import HttpSender

_ERROR_CHARACTERS_MAX: Final = 300


class Turns:
    """Serialises a process's calls by customer and meter, because Stripe allows only one at a time."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[tuple[str, ...], asyncio.Lock] = WeakValueDictionary()

    def of(self, name: tuple[str, ...]) -> asyncio.Lock:
        """Return the lock to hold during a call."""
        return self._locks.setdefault(name, asyncio.Lock())


class HttpOutlet:
    """Sends reports to a sender's endpoint. Call `close` at the end.

    Args:
        sender_id: the sender's id.
        sender: the sender.
        http: posts to the sender's URL.
        user_agent: the name of this software.
        turns: the turns of all senders of this process.
    """

    def __init__(
        self, sender_id: str, sender: Sender, http: HttpSender, user_agent: str, turns: Turns
    ) -> None:
        self._turns = turns
        self._sender_id = sender_id
        self._sender = sender
        self._kind = KINDS[sender.kind]
        self._http = http
        # A compressed answer wouldn't be unpacked, and Stripe's says whether a report is known.
        self._own_headers = {"user-agent": user_agent, "accept-encoding": "identity"}

    async def send(self, report: Report) -> Answer:
        """Send a report once. A failure is an answer, too, and no exception."""
        headers, body = self._kind.request(report, self._sender_id, self._sender)
        name = self._kind.lock_name(report, self._sender)
        if name is None:
            return await self._exchange(headers, body)
        async with self._turns.of(name):
            return await self._exchange(headers, body)

    async def _exchange(self, headers: dict[str, str], body: bytes) -> Answer:
        found = await self._http.exchange({**headers, **self._own_headers}, body)
        if not found.status:
            may_be_taken = found.is_repeat or not found.is_unsent
            answer = Answer(Verdict.LATER, found.outcome.error, may_be_taken=may_be_taken)
        else:
            answer = self._kind.answer(found.status, found.body)
        return answer._replace(
            error=without_secrets(answer.error, self._sender.secret)[:_ERROR_CHARACTERS_MAX],
            retry_after=found.outcome.retry_after,
            may_be_taken=answer.may_be_taken or found.is_repeat,
        )

    async def ask(self, path: str) -> Reply:
        """Ask Stripe something."""
        prefix = urlsplit(self._sender.url).path.removesuffix(meter_events.PATH)
        if prefix == urlsplit(self._sender.url).path:
            return Reply(
                404, error=f"the sender's URL doesn't end in {meter_events.PATH}, so Stripe can't be asked"
            )
        headers = meter_events.heads(self._sender.secret) | self._own_headers
        found = await self._http.read(prefix + path, headers)
        error = ""
        if found.status != 200:
            error = (
                meter_events.answer(found.status, found.body).error if found.status else found.outcome.error
            )
            error = without_secrets(error, self._sender.secret)[:_ERROR_CHARACTERS_MAX]
        return Reply(found.status, found.body, error)

    async def close(self) -> None:
        """Close the connections."""
        await self._http.close()
