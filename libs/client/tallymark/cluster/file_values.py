"""Whether files have brought a metric's usage: their values are units, and no decimals that are set later may change them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tallymark.answers.results import StoredEvent
from tallymark.cluster.erasures import unless_erased
from tallymark.reading.querying import AsyncQueryCalls
from tallymark_protocol.errors import InvalidRequestError, NotAllowedError, NotFoundError
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods import ALL_TIME
from tallymark_protocol.scale import in_units
from tallymark_protocol.zones import TIME_END_NS

_ACCOUNTS: Final = 3  # that are looked at
_EVENTS: Final = 100  # of each
_ID_BYTES: Final = 20  # of the ids that loads of files make: a hash, and the event's number among equal ones
_EQUAL_MAX: Final = 2**20  # above which that is no number of equal events, but a part of another hash


async def check_decimals(
    client: AsyncQueryCalls, before: MetricSchema, after: MetricSchema, timeout: float | None
) -> None:
    """Check that a metric may get decimals. A metric that a file has made says so itself; early releases' ones don't.

    Raises:
        InvalidRequestError: files have brought usage, whose values are units.
    """
    if before.decimals is not None or before.scaled is not None or not after.decimals:
        return
    if not before.aggregation.has_units:
        return
    try:
        for row in await client.top_accounts(before.code, ALL_TIME, limit=_ACCOUNTS, timeout=timeout):
            page: Iterable[StoredEvent] = ()
            with unless_erased():
                page = await client.page_of_events(
                    row.account_id, 0, TIME_END_NS, metric_code=before.code, limit=_EVENTS, timeout=timeout
                )
            for event in page:
                if _is_of_file(event.id):
                    raise InvalidRequestError(
                        f"{before.code!r} has usage that was loaded from files, in units: the {event.value} of {event.account} would read "
                        f"{in_units(int(event.value), after.decimals):f}. Create another metric with these decimals, and load the files there"
                    )
    except (NotAllowedError, NotFoundError):
        return  # the key may not read usage


def _is_of_file(event_id: object) -> bool:
    return (
        isinstance(event_id, bytes)
        and len(event_id) == _ID_BYTES
        and 0 < int.from_bytes(event_id[16:], "little") < _EQUAL_MAX
    )
