"""The rows of an export that are adjustments of sealed totals."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tallymark import AsyncClient, MetricSchema, TotalChange
from tallymark.history.adjustments import SETTLED_MAX
from tallymark_node.cli.common import tell
from tallymark_protocol.correction_terms import check_settlement
from tallymark_protocol.messages import JoinList, JoinsResult, JoinTerm, Settlement, SettleRequest
from tallymark_protocol.scale import in_units

if TYPE_CHECKING:
    from tallymark_api.invoice_lines import Lines


async def adjustment_lines(
    client: AsyncClient, schemas: Sequence[MetricSchema], invoice: str, dimensions: int
) -> Lines:
    """Settle the open adjustments of metrics, and yield each under the account that got the invoice of the adjusted period."""
    settlement = Settlement("invoice", invoice)
    check_settlement(settlement)
    sealing = [schema for schema in schemas if schema.grace_seconds is not None]
    # Sealed periods keep the terms of joins that have ended.
    terms = {
        one.code: (await client._call(JoinList(None, one.code), JoinsResult, None)).terms for one in sealing
    }
    due = [(one.code, name) for one in sealing for name in await _to_settle(client, one, terms[one.code])]
    for first in range(0, len(due), SETTLED_MAX):
        ids: dict[str, list[str]] = {}
        for code, name in due[first : first + SETTLED_MAX]:
            ids.setdefault(code, []).append(name)
        await client.operations._run(SettleRequest(ids, None, settlement), None)
    for schema in sealing:
        for one in await client.adjustments.list(schema.code, settled=True):
            if (one.settled_by, one.reference) == ("invoice", invoice):
                change = one.change
                difference = f"{in_units(change.difference, schema.total_decimals):f}"
                cells = [difference, str(change.events), *[""] * dimensions, one.id]
                yield [*_payer(terms[schema.code], change), schema.code], change.period, cells


async def _to_settle(client: AsyncClient, schema: MetricSchema, terms: Sequence[JoinTerm]) -> list[str]:
    ids, joint = [], 0
    for one in await client.adjustments.list(schema.code):
        joined = {
            number for term in _joins_of(terms, one.change) for number in (term.account_id, term.into_id)
        }
        if one.change.account_id in joined and not schema.aggregation.subtracts:
            joint += 1
        else:
            ids.append(one.id)
    if joint:
        tell(
            f"{joint:,} adjustments of {schema.code} stay open: they don't say how the common total of joined accounts has changed"
        )
    return ids


def _joins_of(terms: Sequence[JoinTerm], change: TotalChange) -> list[JoinTerm]:
    return [term for term in terms if term.start_ns < change.period.end_ns <= term.end_ns]


def _payer(terms: Sequence[JoinTerm], change: TotalChange) -> tuple[str, str]:
    """Return the name and the number of the account that got the invoice of an adjusted period."""
    for term in _joins_of(terms, change):
        if term.account_id == change.account_id:
            return term.into or str(term.into_id), str(term.into_id)
    return change.account, str(change.account_id)
