"""`client.corrections`: named corrections, which void or amend many events at once and can be reverted."""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from fractions import Fraction
from typing import Any

import msgspec

from tallymark.answers.corrections import Correction, CorrectionEffect, correction_of, effect_of
from tallymark.answers.results import PeriodLike, StoredEvent
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.connections.amounts import note_decimals
from tallymark.connections.calls import some_at_once
from tallymark.history.period_bounds import bounds_of
from tallymark_protocol import limits, messages
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import Amendment, CorrectionTerms, EventChoice, Filter
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.wire.codec import checked, decode


class AsyncCorrections:
    """Named corrections of many events: `client.corrections`.

    `preview` shows what would change, and `apply` corrects exactly the events that were stored at the time of
    the preview. An event is excluded from the totals while at least one active correction covers it. A sealed
    total doesn't change: the difference appears in `client.adjustments`.

    Every call is safe to retry. `apply` and `revert` are operations: they time out only when the work stops
    making progress, and they continue on the server after a timeout.
    """

    def __init__(self, client: AsyncClusterCalls) -> None:
        self._client = client

    async def preview(
        self,
        metric_code: str,
        period: PeriodLike | StoredEvent,
        *,
        account: Account | None = None,
        where: Mapping[str, str | Sequence[str]] | None = None,
        id_prefix: str = "",
        load: str | None = None,
        repeats: bool = False,
        value: int | None = None,
        factor: int | str | Decimal | Fraction | None = None,
        properties: Mapping[str, str | None] | None = None,
        timeout: float | None = None,
    ) -> CorrectionEffect:
        """Return the events that a correction would cover and the totals it would change. Nothing changes.

        The correction voids the events, unless `value`, `factor` or `properties` is given to amend them. Pass
        the result to `apply`.

        Args:
            metric_code: the metric, of any aggregation.
            period: the range of event times, or a single event from `list_events`.
            account: only this account's events; None selects all accounts.
            where: only events whose properties have these values; one value or several per key.
            id_prefix: only events whose ids start with this text.
            load: only events of the load with this name; "" selects events outside any load.
            repeats: only events with the same account, time, value and properties as an earlier event in the
                period. An event that got its time from the server is never selected.
            value: the new value of each event, as a scaled integer.
            factor: an exact multiplier for each value, such as "1/1000". Values are never rounded.
            properties: new values for some properties; a value of None removes the property.
            timeout: in seconds, for each step.

        Raises:
            InvalidRequestError: the amendment is impossible for these events, there are too many events, or
                raw events of their periods were dropped.
            NotFoundError: there is no such metric or load.
        """
        choice = await self._choice(metric_code, period, account, load, timeout)
        choice = msgspec.structs.replace(choice, id_prefix=id_prefix, repeats=bool(repeats))
        return await self._preview(terms_of(metric_code, choice, where, value, factor, properties), timeout)

    async def _choice(
        self, code: str, period: Any, account: Account | None, load: str | None, timeout: float | None
    ) -> EventChoice:
        if load:
            await self._client.loads.get(code, load, timeout=timeout)
        if isinstance(period, StoredEvent):
            at_ns = period.timestamp_ns
            return EventChoice(at_ns, at_ns + 1, period.account_id, offset=period.offset, load=load)
        number = None if account is None else await self._client._number_of(account, timeout)
        bounds = await bounds_of(self._client, code, period, number, timeout)
        return EventChoice(max(bounds.start_ns, 0), min(bounds.end_ns, TIME_END_NS), number, load=load)

    async def _preview(self, terms: CorrectionTerms, timeout: float | None) -> CorrectionEffect:
        partitions = await self._client._partitions(terms.choice.account_id, timeout)
        answers = await self._ask(messages.CorrectionPreview, terms, partitions, timeout)
        await self._client._check_unmoved(partitions, terms.choice.account_id, timeout)
        until = {
            partition: answer.until
            for partition, answer in zip(partitions, answers, strict=True)
            if answer.events
        }
        effect = effect_of(msgspec.structs.replace(terms, until=until), answers)
        await note_decimals(self._client, effect.changes, timeout)
        return effect

    async def apply(
        self,
        preview: CorrectionEffect | CorrectionTerms,
        name: str,
        *,
        reason: str = "",
        author: str = "",
        with_load: str = "",
        timeout: float | None = None,
    ) -> CorrectionEffect:
        """Apply a previewed correction, and return its effect.

        Each account's totals change atomically, and all have changed when the call returns. Grants are
        restored as if the covered events had never arrived. No alert is withdrawn or raised again.

        Args:
            preview: the result of `preview`, or its `terms`.
            name: unique among the metric's corrections. Applying the same correction under the same name
                again changes nothing.
            reason: free text, shown in the history.
            author: who is responsible for the correction.
            with_load: the name of a staged load that replaces the voided events. It is applied in the same
                operation.
            timeout: how many seconds to wait while the operation makes no progress.

        Raises:
            AlreadyExistsError: another correction has this name, or this correction was reverted.
            InvalidRequestError: the preview found no events, or as for `preview`.
        """
        terms = preview.terms if isinstance(preview, CorrectionEffect) else preview
        terms = msgspec.structs.replace(terms, name=name, reason=reason, author=author, with_load=with_load)
        load = checked(terms, "a correction").metric_code, with_load
        version = self._client.loads._begun.get(load, "")
        effect = await self._run(
            messages.CorrectRequest(terms, version), terms.metric_code, name, terms.choice.account_id, timeout
        )
        self._client.loads._forget(*load, version)
        return effect

    async def revert(
        self, metric_code: str, name: str, *, account: Account | None = None, timeout: float | None = None
    ) -> CorrectionEffect:
        """Permanently revert a correction and any load that it applied, and return the effect.

        The events count again, unless other corrections cover them. A key that is restricted to accounts must
        pass the correction's `account`.

        Raises:
            NotFoundError: the metric has no such correction.
            InvalidRequestError: raw events of the affected periods were dropped, or the correction isn't
                limited to `account`.
        """
        number = None if account is None else await self._client._number_of(account, timeout)
        request = checked(messages.RevertRequest(metric_code, name, number), "a correction")
        return await self._run(request, metric_code, name, number, timeout)

    async def _run(
        self,
        request: messages.OperationRequest,
        code: str,
        name: str,
        account: int | None,
        timeout: float | None,
    ) -> CorrectionEffect:
        found = decode(
            messages.CorrectionResult, (await self._client.operations._run(request, timeout)).result
        )
        terms = found.terms or (await self.get(code, name, account=account, timeout=timeout)).terms
        effect = effect_of(terms, found.effects)
        await note_decimals(self._client, effect.changes, timeout)
        return effect

    async def get(
        self, metric_code: str, name: str, *, account: Account | None = None, timeout: float | None = None
    ) -> Correction:
        """Return a correction by name.

        Raises:
            NotFoundError: the metric has no such correction.
            InvalidRequestError: several accounts have a correction with this name: pass `account`.
        """
        number = None if account is None else await self._client._number_of(account, timeout)
        found = await self._find(metric_code, number, name, timeout) if name else ()
        found = [one for one in found if one.terms.choice.account_id == number] or found
        if not found:
            raise NotFoundError(f"{metric_code!r} has no correction {name!r:.80}")
        if len(found) > 1:
            raise InvalidRequestError(f"several accounts have a correction {name!r:.80}: name the account")
        return found[0]

    async def list(
        self, metric_code: str, *, account: Account | None = None, timeout: float | None = None
    ) -> Sequence[Correction]:
        """Return a metric's corrections, oldest first.

        With `account`, return only those that cover the account's events.
        """
        number = None if account is None else await self._client._number_to_read(account, timeout)
        return await self._find(metric_code, number, "", timeout)

    async def _find(
        self, code: str, account: int | None, name: str, timeout: float | None
    ) -> Sequence[Correction]:
        # By name and account: a key that is bound to an account can't see that another partition has the
        # name.
        infos: defaultdict[tuple[str, int | None], list[messages.CorrectionInfo]] = defaultdict(list)

        async def read(partition: int) -> None:
            call = messages.CorrectionList(partition, code, account, name)
            while True:
                page = await self._client._call(call, messages.CorrectionsPage, timeout)
                for info in page.corrections:
                    infos[info.terms.name, info.terms.choice.account_id].append(info)
                if not page.cursor:
                    return
                call = msgspec.structs.replace(call, cursor=page.cursor)

        partitions = await self._client._partitions(account, timeout)
        await some_at_once(map(read, partitions))
        await self._client._check_unmoved(partitions, account, timeout)
        found = [correction_of(own, len(own[0].terms.until.keys() & partitions)) for own in infos.values()]
        return sorted(found, key=lambda one: (one.created_at, one.name))

    async def _ask(
        self,
        kind: Callable[[int, CorrectionTerms, int], messages.CorrectionPreview],
        terms: CorrectionTerms,
        partitions: Iterable[int],
        timeout: float | None,
        on_answer: Callable[[messages.CorrectionEffect], None] = lambda _: None,
    ) -> Sequence[messages.CorrectionEffect]:
        """Have the leaders of partitions do some work, and wait for its end."""

        async def ask(partition: int) -> messages.CorrectionEffect:
            call = kind(partition, terms, self._client._rng.getrandbits(63))
            while True:  # the leader holds each call for a second
                effect = await self._client._call(call, messages.CorrectionEffect, timeout)
                on_answer(effect)
                if effect.is_done:
                    return effect

        return await some_at_once(map(ask, partitions))


def terms_of(
    code: str, choice: EventChoice, where: Any, value: Any, factor: Any, properties: Any
) -> CorrectionTerms:
    """Return the terms for the arguments of a preview. Raises InvalidRequestError."""
    filters = [Filter(key, _values(values)) for key, values in sorted((where or {}).items(), key=str)]
    amendment = Amendment(whole_value(value), _fraction(factor), None, dict(properties or {}))
    is_void = value is None and factor is None and properties is None
    choice = msgspec.structs.replace(choice, where=filters)
    return checked(CorrectionTerms(code, choice, None if is_void else amendment), "a correction")


def _values(values: Any) -> list[Any]:
    return sorted(values, key=str) if isinstance(values, list | tuple | set | frozenset) else [values]


def whole_value(value: Any) -> int | None:
    """Return the right value of an event. Raises InvalidRequestError."""
    try:
        return None if value is None else operator.index(value)
    except TypeError:
        raise InvalidRequestError(
            f"a value is a whole number, not {value!r:.40}: use `scale` for decimals"
        ) from None


def _fraction(factor: int | str | Decimal | Fraction | None) -> tuple[int, int] | None:
    if factor is None:
        return None
    text = str(factor)
    try:
        # An exponent could make a number of any size.
        found = (
            None
            if len(text) > 60 or isinstance(factor, float) or _has_large_exponent(text)
            else Fraction(text)
        )
    except ValueError, ZeroDivisionError:
        found = None
    if found is None or max(abs(found.numerator), found.denominator) > limits.VALUE_MAX:
        raise InvalidRequestError(f'a factor is exact, such as 1000, "0.5" or "1/3", not {factor!r:.40}')
    return found.numerator, found.denominator


def _has_large_exponent(text: str) -> bool:
    return len(text.lower().partition("e")[2].strip().lstrip("+-")) > 2
