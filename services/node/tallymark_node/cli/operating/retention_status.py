"""The line about retention in `tallymark status`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tallymark_node.cli.common import unless_unknown
from tallymark_protocol.messages import RetentionGet, RetentionInfo
from tallymark_protocol.periods.bill_periods import month_name
from tallymark_protocol.periods.horizons import Horizons
from tallymark_protocol.periods.instants import SECOND_NS, rfc3339

if TYPE_CHECKING:
    from tallymark import AsyncClient


async def retention_status(client: AsyncClient) -> tuple[str, list[str]]:
    """Return what is kept, and what holds retention back. Raises TallymarkError."""
    from tallymark import internal

    def kept(horizons: Horizons) -> str:
        rest = f"everything from {month_name(horizons.month)}" if horizons.month else "all billing periods"
        is_same = horizons.daily_month == horizons.month
        return rest if is_same else f"days from {month_name(horizons.daily_month)} and {rest}"

    info = await unless_unknown(internal.call(client, RetentionGet(), RetentionInfo, None))
    if info is None:
        return "off", []
    is_on = bool(info.retain_daily_months or info.retain_months)
    parts = [] if is_on else ["off"]
    if info.horizons.daily_month:
        parts.append(f"keeps {kept(info.horizons)}")
    elif is_on:
        parts.append("nothing is deleted yet")
    if info.due_ns:
        parts.append(
            f"will keep {kept(info.announced)} after {rfc3339(info.due_ns // SECOND_NS * SECOND_NS)}"
        )
    if info.announced.sealed_ns:
        parts.append(f"changes before {rfc3339(info.announced.sealed_ns)} are refused")
    return "; ".join(parts), [f"retention is held back: {problem}" for problem in info.problems]
