"""A single event that is voided or amended by a correction of its own, because no copy can be subtracted for it.

Its metric is no count and no sum, or another correction has taken it out. The correction is named after the event's place.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator

import msgspec

from tallymark.answers.books import is_unknown_call
from tallymark.answers.corrections import CorrectionEffect
from tallymark.answers.results import StoredEvent
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark.history.named_corrections import AsyncCorrections, choice_of
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError, NotFoundError
from tallymark_protocol.messages import Amendment, CorrectionTerms, QueryEvents


async def correct(
    client: AsyncClusterCalls,
    event: StoredEvent,
    amendment: Amendment | None,
    reason: str,
    timeout: float | None,
) -> CorrectionEffect | None:
    """Void or amend an event, once. Return None where the event has been voided, or been taken out before an amendment, meanwhile."""
    corrections = AsyncCorrections(client)
    first = f"{'void' if amendment is None else 'amend'} {event.partition}:{event.offset}"
    terms = CorrectionTerms(
        event.metric_code,
        choice_of(event),
        amendment,
        until={event.partition: event.offset + 1},
        may_adjust=False,
    )
    for name in itertools.chain([first], (f"{first} ({number})" for number in itertools.count(2))):
        try:
            known = await corrections.get(event.metric_code, name, account=event.account_id, timeout=timeout)
        except NotFoundError:
            break
        if known.reverted_at is None and known.terms.amendment == amendment:
            break
    effect = await corrections.apply(terms, name, reason=reason, timeout=timeout)
    return effect if effect.events else None


async def taken_out(
    client: AsyncClusterCalls, asked: QueryEvents, timeout: float | None
) -> AsyncIterator[tuple[StoredEvent, str]]:
    """Iterate over the events of a question that corrections have taken out, each with the reason."""
    try:
        found = await AsyncCorrections(client).list(
            asked.metric_code or "", account=asked.account_id, timeout=timeout
        )
    except InvalidRequestError as error:
        if is_unknown_call(error):
            return
        raise
    if found:
        reasons = {one.name: one.reason for one in found}
        start_ns = max(asked.start_ns, min(one.period.start_ns for one in found))
        end_ns = max(start_ns, min(asked.end_ns, max(one.period.end_ns for one in found)))
        asked = msgspec.structs.replace(
            asked, start_ns=start_ns, end_ns=end_ns, corrected=True, limit=limits.PAGE_EVENTS_MAX
        )
        async for event in client._events(asked, timeout):
            if event.correction:
                yield event, reasons.get(event.correction, "")
