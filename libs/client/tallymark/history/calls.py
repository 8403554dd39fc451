"""The calls that set levels, void and amend events, explain totals, backfill and issue statements."""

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
from tallymark.history.statements import Statement
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.messages import BackfillRequest, BackfillResult, LevelResult, LevelSet
from tallymark_protocol.model import EventId
from tallymark_protocol.periods.instants import instant_of_argument
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.wire.codec import checked, decode


class AsyncCorrectionCalls(AsyncClusterCalls):
    """The calls of `AsyncClient` that correct events and explain totals."""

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
        """Set an account's level, such as stored gigabytes, and return the change as a scaled integer.

        Use this when you know the new level rather than the change. The level applies until the account's
        next level with the same dimension values; changes sent as events count on top of it. If two levels
        have the same time, the later call wins. The call is therefore safe to retry, and setting the right
        level corrects a wrong level. The key needs the `ingest` and `read` rights.

        Args:
            account_id: the account's name or number.
            metric_code: a TIME_SUM or TIME_AVERAGE metric.
            level: a scaled integer, like an event's value: 120_500 for 120.5 with three decimals.
            timestamp: when the level takes effect; None means now.
            properties: dimension values. Each combination has its own level.
            timeout: in seconds, including retries.

        Raises:
            NotFoundError: no metric has this code.
            InvalidRequestError: the metric has no levels, a property isn't a declared dimension value, or the
                time is in a sealed period.
            UnavailableError, OutcomeUnknownError: call again.
        """
        if isinstance(level, bool) or not isinstance(level, int):
            raise InvalidRequestError(
                f"a level is a whole number, not {level!r:.40}: use `scale(level, decimals)`"
            )
        number = await self.account_number(account_id, timeout=timeout, registers=True)
        time_ns = self._server_ns() if timestamp is None else instant_of_argument(timestamp)
        call = LevelSet(
            number, metric_code, level, time_ns, dict(properties or {}), self._next_order(), timestamp is None
        )
        result = await self._call_new(checked(call, "a level"), LevelResult, timeout)
        self._keep_names([account_id])
        return int(result.change)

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
        """Remove an event from every total of its metric, and return it as `Voided`.

        The event stays stored, and the call is idempotent. The account's grants are restored as if the event
        had never arrived. Thresholds still count the event. Pass exactly one of `id` and `place`.

        Args:
            account_id: the account's name or number.
            metric_code: the event's metric. Metrics other than COUNT and SUM are recounted, by a correction
                named after the event's partition and offset.
            id: the event's id.
            place: the event's (partition, offset), as in `StoredEvent`.
            reason: free text, shown in the account's history.
            timeout: in seconds, including retries. A recount continues on the server after a timeout.

        Raises:
            NotFoundError: the account has no such event, or the raw event was dropped.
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
        """Atomically void an event and store a corrected event in its place. Return the original as `Voided`.

        The new event keeps the original's `value`, `timestamp` and `properties` unless they are given.
        `value` is a scaled integer. `properties` is merged into the original's, and a value of None removes
        that property. The other arguments and the errors are as for `void`. A voided event can't be amended:
        send a new event instead.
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
        """List an account's voided events with event times in `[start, end)`, each with its reason.

        This includes events that a correction removed. `start` and `end` are as for `list_events`.
        `AsyncClient` returns an asynchronous iterator, and `Client` returns a list.
        """
        return corrections.all_voided(self, account_id, metric_code, start, end, timeout=timeout)

    async def explain(
        self,
        account_id: Account,
        metric_code: str,
        period: PeriodLike | str,
        *,
        timeout: float | None = None,
    ) -> Explanation:
        """Return an `Explanation` of an account's total: its events, loads, voided events and refusals.

        A month such as "2026-11" selects the range of the metric's line on the account's bill. Raises the
        same errors as `query`.
        """
        return await explanations.explain(self, account_id, metric_code, period, timeout=timeout)

    async def backfill(self, metric_code: str, *, timeout: float | None = None) -> Backfilled:
        """Make a derived metric count the earlier events of its `source`, and return how many it received.

        The backfill reaches as far back as raw events exist. The events become a load, which is applied once
        it is complete. A backfill is an operation, so it continues on the server after a timeout. It also
        raises the errors of `query`, including when raw events were dropped.

        Raises:
            InvalidRequestError: the metric's `source` doesn't name another metric.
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
        """Return a closed bill's line, or a sealed total, as a `Statement` with a digest.

        The same call always returns the same text. `period` is a month such as "2026-11", the line's time
        range, or any range that is sealed because the metric's grace period has passed. The call also raises
        the errors of `query`.

        Raises:
            InvalidRequestError: the bill isn't closed, and the period isn't sealed.
        """
        return await statements.make(self, account_id, metric_code, period, timeout=timeout)

    async def verify_statement(
        self, statement: Statement | str | bytes, *, timeout: float | None = None
    ) -> list[str]:
        """Compare a statement, or its text, with the server's totals. Return the names of differing fields.

        An empty list means that the statement is correct.

        Raises:
            InvalidRequestError: the text isn't a statement, or doesn't match its SHA-256 digest.
        """
        if not isinstance(statement, Statement):
            statement = statements.read(statement)
        return await statements.verify(self, statement, timeout=timeout)
