"""The scripts of a run: what their accounts have before, what the service says of them at rest, and whether
that is right.
"""

from __future__ import annotations

from typing import Any

from tallymark import AggType, AsyncClient, Event, MetricSchema, PeriodType
from tallymark_protocol.definitions.features import grant_event
from tallymark_protocol.values.account_names import encode_name, first_number

from ..world.loop import SimulationError
from .account_model import is_count
from .correction_calls import ALWAYS
from .errands import Errand
from .load_calls import LOADED_NS, LoadCall
from .orders import NEVER_NS, Deed, is_explained
from .scripts import API, JOBS, Kind, Plan
from .usage_calls import ReadEntitlement, ReadTotal, feature_of

FIRST_ACCOUNT = 100  # of the scripts
_TIMEOUT_S = 30.0


class Script:
    """The calls on one account.

    Attributes:
        seen: what the service says of the account at rest, as `Account.seen` has it.
    """

    def __init__(self, account: int | str, kind: Kind, errands: list[Errand]) -> None:
        self.account = account
        self.kind = kind
        self.errands = errands
        self.seen: dict[str, Any] = {}

    @property
    def deeds(self) -> list[Deed]:
        """What became of the calls, in the order in which they were made."""
        found = [deed for errand in self.errands for deed in errand.deeds]
        return sorted(found, key=lambda deed: deed.began_ns)

    async def read(self, client: AsyncClient) -> dict[str, Any]:
        """Return all that a cluster says of the account."""
        seen: dict[str, Any] = {}
        for metric in self.kind.plan.rates:
            seen[metric] = await ReadTotal(self.account, metric).make(client, _TIMEOUT_S)
        seen["entitlement"] = await _entitlement(client, self.account, self.kind.plan)
        return seen

    def is_explained(self, *more: Deed) -> bool:
        """Return whether some order of the calls, and of further deeds, explains everything that the service
        has said.
        """
        account = self.kind.plan.account()
        if self.kind.beginning is not None:
            account.store(*self.kind.beginning)
        return is_explained([*self.deeds, *more], account, self.seen)

    def story(self) -> str:
        """Return what has happened, for people."""
        lines = []
        for deed in self.deeds:
            end = "" if deed.ended_ns == NEVER_NS else f"{deed.ended_ns / 1e6:.3f}"
            lines.append(f"  {deed.began_ns / 1e6:10.3f} - {end:<10} {deed.call}: {deed.answer}")
        return "\n".join([*lines, f"  at rest: {self.seen}"])


def number_of(account: int | str) -> int:
    """Return the number of an account; no two names of a simulation have the same hash."""
    return first_number(encode_name(account)) if isinstance(account, str) else account


async def prepare(client: AsyncClient, scripts: list[Script]) -> None:
    """Create metrics and features, and what accounts have before their scripts begin."""
    for plan in (API, JOBS) if any(script.kind.plan is JOBS for script in scripts) else (API,):
        for code in plan.rates:
            kind = AggType.COUNT if is_count(code) else AggType.SUM
            schema = MetricSchema(code=code, agg_type=kind, period_type=PeriodType.LIFETIME)
            await client.metrics.create(schema)
        await client.features.create(feature_of(plan.feature, plan.rates))
    # A feature applies to loads from before its time only where the account has a grant of that time.
    loading = [one for one in scripts if any(isinstance(errand.call, LoadCall) for errand in one.errands)]
    grants = [
        grant_event(one.account, one.kind.plan.feature, 0, starts_at=LOADED_NS, id="early") for one in loading
    ]
    await client.ingest(grants, timeout=_TIMEOUT_S)
    begun = [(script.account, script.kind.beginning) for script in scripts if script.kind.beginning]
    events = [Event(account, metric, value, id=name) for account, (metric, value, name) in begun]
    await client.ingest(events, timeout=_TIMEOUT_S)


async def read_all(client: AsyncClient, scripts: list[Script]) -> None:
    """Read what the service says of each account, and compare it with the lists of all accounts."""
    for script in scripts:
        script.seen = await script.read(client)
    for metric in API.rates:
        listed = {
            row.account_id: (row.value.count, row.value.sum)
            async for row in client.list_totals(metric, ALWAYS, timeout=_TIMEOUT_S)
        }
        for script in scripts:
            total = script.seen.get(metric, (0, 0))
            found = listed.get(number_of(script.account), (0, 0))
            if found != total:
                raise SimulationError(
                    f"account {script.account} has {found} of {metric} in a list of totals, and {total} by "
                    "itself"
                )


async def _entitlement(client: AsyncClient, account: int | str, plan: Plan) -> Any:
    question = ReadEntitlement(account)
    question.feature = plan.feature
    return await question.make(client, _TIMEOUT_S)
