"""Corrections, explanations and statements of the asynchronous client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Any

from tallymark.answers.results import PeriodLike
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.cluster.metrics import Backfilled
from tallymark.connections.account_numbers import Account
from tallymark.history import corrections, explanations, statements
from tallymark.history.corrections import Voided
from tallymark.history.explanations import Explanation
from tallymark.history.named_corrections import checked
from tallymark.history.statements import Statement
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import BackfillRequest, BackfillResult, LevelResult, LevelSet
from tallymark_protocol.model import EventId
from tallymark_protocol.periods.instants import instant_of_argument
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.wire.codec import decode


class AsyncCorrectionCalls(AsyncClusterCalls):
    """The calls of an `AsyncClient` that correct events, and say what totals are made of."""

    async def set_level(
        self,
        account_id: Account,
        metric_code: str,
        level: int,
        *,
        timestamp: Any = None,
        properties: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Set the amount of a metric over time, for callers that know the amount and not its change. Return the change.

        The level holds until the next level of the account with the same dimension values; other changes count on top. Of two levels at one
        instant the later call counts, so the call can be repeated, and a wrong level is corrected by setting the right one. The key needs the
        rights to send and to read.

        Args:
            account_id: the account, by number or by name.
            metric_code: a TIME_SUM or TIME_AVERAGE metric.
            level: a whole number, as an event's value: 120.5 is 120_500 for a metric with three decimals.
            timestamp: from when on; None: now.
            properties: each combination of dimension values has a level of its own.
            timeout: seconds, retries included.

        Raises:
            NotFoundError: no metric has this code.
            InvalidRequestError: the metric has no levels, a property is no declared dimension value, or the time lies in a sealed period.
            UnavailableError, OutcomeUnknownError: call again.
        """
        if isinstance(level, bool) or not isinstance(level, int):
            raise InvalidRequestError(
                f"a level is a whole number, not {level!r:.40}: use `scale(level, decimals)`"
            )
        number = await self.account_number(account_id, timeout=timeout, registers=True)
        time_ns = self._server_ns() if timestamp is None else instant_of_argument(timestamp)
        call = LevelSet(number, metric_code, level, time_ns, dict(properties or {}), self._next_order())
        return int((await self._call_new(checked(call, "a level"), LevelResult, timeout)).change)

    async def void(
        self,
        account_id: Account,
        metric_code: str,
        *,
        id: EventId | None = None,  # noqa: A002  # as in `Event`
        place: tuple[int, int] | None = None,
        reason: str = "",
        timeout: float | None = None,
    ) -> Voided:
        """Take an event out of every total of its metric. It stays stored, and is voided once, however often this is called.

        The account's grants are as if the event had never come. Thresholds go by what was stored, and keep the event.

        Args:
            account_id: the account, by number or by name.
            metric_code: a metric that is no count and no sum is counted again, by a correction that is named after the event's place.
            id: the event's id; or
            place: its partition and offset, as in `StoredEvent`.
            reason: why, for those who read the account's history.
            timeout: seconds, retries included; a recount goes on after that.

        Raises:
            NotFoundError: the account has no such event, or its raw data was dropped.
            InvalidRequestError: the event belongs to a load, or its billing period is sealed.
        """
        return await corrections.void(
            self, account_id, metric_code, id=id, place=place, reason=reason, timeout=timeout
        )

    async def amend(
        self,
        account_id: Account,
        metric_code: str,
        *,
        id: EventId | None = None,  # noqa: A002
        place: tuple[int, int] | None = None,
        value: int | None = None,
        timestamp: Any = None,
        properties: Mapping[str, str | None] | None = None,
        reason: str = "",
        timeout: float | None = None,
    ) -> Voided:
        """Void an event and store another one in its place, both in one record of the log.

        What isn't given is as the voided event has it, also among the properties; None takes a property away. Arguments and errors
        are otherwise those of `void`. An event that was voided can't be amended: send a new one.
        """
        named = {"id": id, "place": place, "reason": reason, "timeout": timeout}
        return await corrections.amend(
            self, account_id, metric_code, value=value, time=timestamp, properties=properties, **named
        )

    def list_voided(
        self,
        account_id: Account,
        metric_code: str,
        start: Any = 0,
        end: Any = TIME_END_NS,
        *,
        timeout: float | None = None,
    ) -> AsyncIterator[Voided]:
        """Return an account's voided events timed in `[start, end)`, with the reasons."""
        return corrections.all_voided(self, account_id, metric_code, start, end, timeout=timeout)

    async def explain(
        self,
        account_id: Account,
        metric_code: str,
        period: PeriodLike | str,
        *,
        timeout: float | None = None,
    ) -> Explanation:
        """Say what an account's total is made of: events, loads, and what was voided; beside it what was refused.

        A month, such as "2026-11", stands for the metric's line on the account's bill. Raises as `query` does.
        """
        return await explanations.explain(self, account_id, metric_code, period, timeout=timeout)

    async def backfill(self, metric_code: str, *, timeout: float | None = None) -> Backfilled:
        """Have a metric count the earlier events of the metric that its `source` names, as far back as there are raw events.

        They become a load of the metric, which is applied once it is whole. This is an operation: it goes on after a timeout.

        Raises:
            InvalidRequestError: the metric's source names no other metric.
            (Otherwise as `query` does, also where raw events were dropped.)
        """
        found = decode(
            BackfillResult, (await self.operations._run(BackfillRequest(metric_code), timeout)).result
        )
        return Backfilled(load=found.load, events=found.events, accounts=found.accounts)

    async def statement(
        self,
        account_id: Account,
        metric_code: str,
        period: PeriodLike | str,
        *,
        timeout: float | None = None,
    ) -> Statement:
        """Return a closed line of a bill as a document with a digest. The same call returns the same text for ever.

        The period is a month such as "2026-11", the line's range, or any range that the metric's grace time has sealed.

        Raises:
            InvalidRequestError: the bill isn't closed, and no grace time has sealed the period.
            (Otherwise as `query` does.)
        """
        return await statements.make(self, account_id, metric_code, period, timeout=timeout)

    async def verify_statement(
        self, statement: Statement | str | bytes, *, timeout: float | None = None
    ) -> list[str]:
        """Compare a statement with the totals, and return the entries that differ: none, unless its text or the totals are wrong.

        Raises:
            InvalidRequestError: the text is no statement, or doesn't have its SHA-256.
        """
        if not isinstance(statement, Statement):
            statement = statements.read(statement)
        return await statements.verify(self, statement, timeout=timeout)
