"""Detects usage that was loaded from files.

Its values are in units, so setting the metric's decimals later must not rescale them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tallymark import AsyncClient, StoredEvent
from tallymark.cluster.erasures import unless_erased
from tallymark_protocol.errors import InvalidRequestError, NotAllowedError, NotFoundError
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_protocol.values.scale import in_units

_ACCOUNTS: Final = 3  # that are sampled
_EVENTS: Final = 100  # of each
_ID_BYTES: Final = 20  # of the ids that loads of files make: a hash, and the event's number among equal ones
_EQUAL_MAX: Final = 2**20  # above which that is no number of equal events, but a part of another hash


def may_change_units(before: MetricSchema, after: MetricSchema) -> bool:
    """Return whether an update gives a metric its first decimals.

    A metric that a file has made says so itself; early releases' ones don't.
    """
    return (
        before.decimals is None
        and before.scaled is None
        and bool(after.decimals)
        and before.aggregation.has_units
    )


async def check_decimals(client: AsyncClient, schema: MetricSchema) -> None:
    """Check that a metric may get the decimals of a schema.

    Raises:
        InvalidRequestError: files have brought usage, whose values are units.
    """
    try:
        for row in await client.top_accounts(schema.code, ALL_TIME, limit=_ACCOUNTS):
            page: Iterable[StoredEvent] = ()
            with unless_erased():
                page = await client.page_of_events(
                    row.account_id, 0, TIME_END_NS, metric_code=schema.code, limit=_EVENTS
                )
            for event in page:
                if _is_of_file(event.id):
                    raise InvalidRequestError(
                        f"{schema.code!r} has usage that was loaded from files, in units: the {event.value} "
                        f"of {event.account} would read "
                        f"{in_units(int(event.value), schema.decimals or 0):f}. Create another metric with "
                        "these decimals, and load the files there"
                    )
    except NotAllowedError, NotFoundError:
        return  # the key may not read usage


def _is_of_file(event_id: object) -> bool:
    return (
        isinstance(event_id, bytes)
        and len(event_id) == _ID_BYTES
        and 0 < int.from_bytes(event_id[16:], "little") < _EQUAL_MAX
    )
