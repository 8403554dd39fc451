"""Resolves a named period to its start and end, for a metric and optionally an account."""

from __future__ import annotations

from tallymark.answers.results import PeriodLike, period_of_argument
from tallymark.cluster.cluster_calls import AsyncClusterCalls
from tallymark_protocol.periods.boundaries import Period, resolve
from tallymark_protocol.periods.names import OWN_KINDS


async def bounds_of(
    client: AsyncClusterCalls, code: str, period: PeriodLike, account: int | str | None, timeout: float | None
) -> Period:
    """Return the bounds that a query of this period would have."""
    spec = period_of_argument(period)
    if account is not None and spec.kind in OWN_KINDS:  # the account may have months of its own
        return (await client.query(account, code, spec, timeout=timeout)).period
    schema = await client.metrics.get(code, timeout=timeout)
    zones = await client.metrics.zones([code], timeout=timeout)
    return resolve(spec, client._server_ns(), schema.period_type, schema.billing_cycle_day, zones[code])
