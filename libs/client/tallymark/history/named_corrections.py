"""Corrections with a name, which void or amend many events in one step: `client.corrections`."""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from fractions import Fraction
from typing import Any, TypeVar

import msgspec

from tallymark.answers.corrections import Correction, CorrectionEffect, correction_of, effect_of
from tallymark.answers.results import PeriodLike, StoredEvent
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.connections.account_numbers import Account
from tallymark.connections.calls import some_at_once
from tallymark.history.period_bounds import bounds_of
from tallymark_protocol import limits, messages
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import Amendment, CorrectionTerms, EventChoice, Filter
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.wire.codec import decode, encode

T = TypeVar("T")


class AsyncCorrections:
    """The corrections of metrics: `client.corrections`.

    `preview` says what would change, and `apply` changes exactly the events that were stored by then. An event is out of the totals while
    at least one correction in force covers it. A sealed total stays: `client.adjustments` has its change.

    Every call can be repeated. `apply` and `revert` are operations: `timeout` only ends the waiting, once the work makes no progress.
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
        """Say which events a correction would cover, and which totals would change. Nothing changes.

        The events are voided, unless `value`, `factor` or `properties` say how they are amended.

        Args:
            metric_code: the metric, of any aggregation.
            period: in which the events are timed; or a single event, as `list_events` has it.
            account: whose events; None: everybody's.
            where: by property the value that the events have, or several values.
            id_prefix: with which their ids begin.
            load: the name of the load that has them; "": no load has them.
            repeats: only events that equal an earlier one of the period in account, time, value and properties.
            value: the right value of each event.
            factor: by which each value is multiplied, such as "1/1000". No value is rounded.
            properties: the right values of some properties; None takes a property away.
            timeout: seconds for each step.

        Raises:
            InvalidRequestError: the events can't be amended so, there are too many, or raw events of their periods are gone.
            NotFoundError: there is no such metric, or no such load.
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
        return effect_of(msgspec.structs.replace(terms, until=until), answers)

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
        """Put a correction in force: each account's totals change in one step, and all have changed once the call returns.

        The accounts' grants are as if the events had never come. No alert is taken back or raised again.

        Args:
            preview: as `preview` has returned it, or its `terms`.
            name: among the metric's corrections. A call with the name of the same correction changes nothing.
            reason: why, for those who read the history.
            author: who is responsible.
            with_load: a staged load of the metric, whose events take the place of the voided ones. It is applied in the same operation.
            timeout: seconds without progress.

        Raises:
            AlreadyExistsError: another correction has the name, or this one was reverted.
            InvalidRequestError: the preview has found no event; or as `preview`.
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
        """End a correction for good, with the load that it has applied. Its events count again, unless other corrections cover them.

        A key that is bound to accounts names the correction's `account`.

        Raises:
            NotFoundError: the metric has no such correction.
            InvalidRequestError: raw events of the periods concerned are gone, or the correction isn't of that `account` alone.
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
        return effect_of(terms, found.effects)

    async def get(
        self, metric_code: str, name: str, *, account: Account | None = None, timeout: float | None = None
    ) -> Correction:
        """Return a correction. Raises NotFoundError; InvalidRequestError where several accounts have a correction of that name."""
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
        """Return a metric's corrections, the oldest first; with `account`, only those of its events."""
        number = None if account is None else await self._client._number_of(account, timeout)
        return await self._find(metric_code, number, "", timeout)

    async def _find(
        self, code: str, account: int | None, name: str, timeout: float | None
    ) -> Sequence[Correction]:
        # By name and account: a key that is bound to an account can't see that another partition has the name.
        infos: defaultdict[tuple[str, int | None], list[messages.CorrectionInfo]] = defaultdict(list)

        async def read(partition: int) -> None:
            call = messages.CorrectionList(partition, code, account, name)
            while True:
                page: messages.CorrectionsPage = await self._client._call(
                    call, messages.CorrectionsPage, timeout
                )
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
        kind: type[messages.CorrectionPreview],
        terms: CorrectionTerms,
        partitions: Iterable[int],
        timeout: float | None,
        on_answer: Callable[[messages.CorrectionEffect], None] = lambda _: None,
    ) -> Sequence[messages.CorrectionEffect]:
        """Have the leaders of partitions do some work, and wait for its end."""

        async def ask(partition: int) -> messages.CorrectionEffect:
            call = kind(partition, terms, self._client._rng.getrandbits(63))
            while True:  # the leader holds each call for a second
                effect: messages.CorrectionEffect = await self._client._call(
                    call, messages.CorrectionEffect, timeout
                )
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


def checked(message: T, what: str) -> T:
    """Return a message that was made of a caller's arguments. Raises InvalidRequestError."""
    try:
        return msgspec.msgpack.decode(encode(message), type=type(message))
    except (msgspec.MsgspecError, TypeError, ValueError, OverflowError) as error:
        raise InvalidRequestError(
            f"the texts of {what} are strings, and its numbers have 64 bits: {error}"
        ) from None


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
    except (ValueError, ZeroDivisionError):
        found = None
    if found is None or max(abs(found.numerator), found.denominator) > limits.VALUE_MAX:
        raise InvalidRequestError(f'a factor is exact, such as 1000, "0.5" or "1/3", not {factor!r:.40}')
    return found.numerator, found.denominator


def _has_large_exponent(text: str) -> bool:
    return len(text.lower().partition("e")[2].strip().lstrip("+-")) > 2
