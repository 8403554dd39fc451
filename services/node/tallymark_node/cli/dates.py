"""The options that take a time, and the instant that a date without a zone means.

The zone is that of --zone, or else the account's billing zone, or else the feature's or the metric's. An
option of the type `WHEN` yields a `Zoneless` for such a date. The SDK accepts no `Zoneless`, so a command has
to pass it through `instant` or `period.period_of_options`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from tallymark_node import output
from tallymark_node.cli import parse
from tallymark_node.cli.common import Options, Parsed, stacked, tell, unless_unknown
from tallymark_node.cli.parse import Zoneless
from tallymark_protocol.errors import InvalidRequestError, NotAllowedError
from tallymark_protocol.periods.boundaries import shown_from_ns
from tallymark_protocol.periods.zones import UTC, ZoneTable, transitions

if TYPE_CHECKING:
    from tallymark import AsyncClient


WHEN: Final = Parsed("when", parse.when)
WHEN_IN_UTC: Final = Parsed("when", parse.instant_ns)  # only for the released options that say so
TIMES_OF_FILE: Final = stacked(
    click.option(
        "--zone", metavar="ZONE", help="Time zone for times that have none. [default: the metric's time zone]"
    ),
    click.option(
        "--date-order",
        type=click.Choice(("dmy", "mdy")),
        help="Order of day and month in dates: 12/01/2026 is in January with dmy, and in December with mdy.",
    ),
    click.option(
        "--time-unit",
        type=click.Choice(("s", "ms", "us", "ns", "days", "iso")),
        help="Unit of numeric times. Use days for spreadsheet serial dates, and iso if no time is numeric. "
        "[default: detected from the magnitude]",
    ),
)


class Dates:
    """Turns the dates of one command into instants, and tells the user each instant.

    Args:
        options: the invocation's.
        client: asks for the zones, once there is a date without one.
        zone: the option --zone.
        account: the account, if the command is about only one.
        feature: the code of the command's feature.
        metric: the code of the command's metric. Without either, the last choice is UTC.
    """

    def __init__(
        self,
        options: Options,
        client: AsyncClient,
        *,
        zone: str | None = None,
        account: int | str | None = None,
        feature: str | None = None,
        metric: str | None = None,
    ) -> None:
        self._options = options
        self._client = client
        self._given = zone
        self._account = account
        self._feature = feature
        self._metric = metric
        self._zone: ZoneTable | None = None

    async def instant[T](self, time: T | Zoneless) -> T | int:
        """Return the instant that a date without a zone means. Any other value stays as it is."""
        if not isinstance(time, Zoneless):
            return time
        zone = await self.zone()
        time_ns = shown_from_ns(time.clock_ns, zone)
        tell_instant(self._options, time, time_ns, zone)
        return time_ns

    async def instants(self, values: dict[str, Any]) -> dict[str, Any]:
        """Return a command's options with an `instant` for each date."""
        return {name: await self.instant(value) for name, value in values.items()}

    async def zone(self) -> ZoneTable:
        """Return the zone of the command's dates. Raises InvalidRequestError if --zone is no time zone."""
        self._zone = self._zone or await self._find_zone()
        return self._zone

    async def _find_zone(self) -> ZoneTable:
        if self._given is not None:
            return transitions(self._given)
        if self._account is not None and (billed := await billing_zone(self._client, self._account)):
            return billed
        if self._feature is not None:
            return transitions((await self._client.features.get(self._feature)).time_zone)
        # The server's table decides a metric's days, and this machine's time zone data may differ.
        tables = {} if self._metric is None else await self._client.metrics.zones([self._metric])
        return next(iter(tables.values()), UTC)


async def billing_zone(client: AsyncClient, account: int | str) -> ZoneTable | None:
    """Return an account's billing zone; None if it has no billing day.

    Raises:
        InvalidRequestError: the server is older, and doesn't tell this key the zone.
    """
    from tallymark import internal
    from tallymark_protocol.messages import BillingZone, BillingZoneGet

    asked = BillingZoneGet(await internal.number_to_read(client, account, None))
    if found := await unless_unknown(internal.call(client, asked, BillingZone, None)):
        return transitions(found.zone) if found.zone else None
    try:
        billing = await unless_unknown(client.accounts.billing(account))
    except NotAllowedError:
        raise InvalidRequestError(
            "this server doesn't tell the key the account's billing zone: write the time with its offset, "
            "such as 2026-01-31T00:00-08:00"
        ) from None
    return transitions(billing.time_zone) if billing else None


def tell_instant(options: Options, time: Zoneless, time_ns: int, zone: ZoneTable) -> None:
    """Tell a person which instant a date means. With --json, standard error has only documents."""
    if not options.as_json:
        local = "" if zone.name == "UTC" else f"{output.moment(time_ns, zone)} in {zone.name}, which is "
        tell(f"{time.text} means {local}{output.moment(time_ns)} UTC")
