"""The simulation of corrections, during which accounts are also joined and separated, and an account is
erased.

FIX-1 to FIX-3 hold as in the profile `corrections`; today's reads have a joined account's events under the
account that stays. Besides:

MIX-1  an erased account's totals, with their adjustments, are the plain count after the corrections that came
       before the erasure
MIX-2  a finished erasure has left the account's name and properties in no file
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from tallymark import AggType, AsyncClient, Event, Period

from ..calls.simulation import Options
from ..corrections.model import Fix, Usage, counted, total_of
from ..corrections.simulation import DAYS, METRICS, TIMEOUT_S, CorrectionSimulation
from ..erasures.simulation import files_with, store_files
from ..profile import Profile
from ..world.loop import MILLISECOND, SimulationError

_WORD = "private"  # all that is personal about the erased account has this word in it
_LEAVER = f"{_WORD} customer"


class MixedSimulation(CorrectionSimulation):
    """One run. Call `run` once."""

    async def _prepare(self, client: AsyncClient) -> None:
        await super()._prepare(client)
        self._leaver_usage: dict[str, list[Usage]] = {}
        for code in METRICS:
            events = [self._of_leaver(self._event(code)) for _ in range(20)]
            await client.ingest([event for event in events if event.timestamp >= DAYS[1].start_ns])
            self._leaver_usage[code] = await self._stored(client, _LEAVER, code)
        self._leaver = (await client.accounts.page(prefix=_LEAVER))[0].account_id
        self._unlisted.add(self._leaver)

    def _of_leaver(self, event: Event) -> Event:
        """Return an event as the erased account's. No caller voids it."""
        properties = {**event.properties, "note": _WORD}
        self._sent[str(event.id)] = own = msgspec.structs.replace(
            event, account_id=_LEAVER, properties=properties
        )
        return own

    def _voidable(self) -> list[Event]:
        return [event for event in super()._voidable() if event.account_id != _LEAVER]

    def _plan_calls(self, began_ns: int, end_ns: int) -> None:
        super()._plan_calls(began_ns, end_ns)
        self._busy |= {"erasure", "joins"}
        self.world.at(self.rng.randint(began_ns, (began_ns + end_ns) // 2), self._erase)
        self.world.at(self.rng.randint(began_ns, end_ns), self._change_join, self.rng.randint(1, 3), True)

    def _erase(self) -> None:
        def note_end() -> None:
            self._steps_at_end = {code: len(steps) for code, steps in self.steps.items()}
            self._busy.remove("erasure")

        self._steps_at_start = {code: len(steps) for code, steps in self.steps.items()}
        self._insist(lambda client, seconds: client.accounts.erase(self._leaver, timeout=seconds), note_end)

    def _change_join(self, changes: int, joins: bool) -> None:
        """Join two accounts, or separate them; then make the remaining changes, one after the other."""
        if not changes:
            self._busy.remove("joins")
            return
        stays, joined = self._accounts[:2]

        async def change(client: AsyncClient, seconds: float) -> None:
            if joins:
                await client.accounts.join(joined, into=stays, timeout=seconds)
            else:
                await client.accounts.separate(joined, timeout=seconds)

        self._insist(
            change, lambda: self.world.after(300 * MILLISECOND, self._change_join, changes - 1, not joins)
        )

    # ------------------------------------------------------------ checks

    async def _check_restored(self, client: AsyncClient) -> None:
        """A backup can be of any moment before the erasure."""
        self._steps_at_start = dict.fromkeys(METRICS, 0)
        await client.accounts.erase(self._leaver, timeout=TIMEOUT_S)
        await super()._check_restored(client)

    async def _check(self, client: AsyncClient, steps: dict[str, list[tuple[Fix, bool]]]) -> None:
        joins = await client.accounts.joins(timeout=TIMEOUT_S)
        self._is_joined = any(join.is_joined for join in joins)
        await super()._check(client, steps)
        for code, agg in METRICS.items():
            if code not in self._of_months:
                await self._check_leaver(client, code, agg)
        while not (await client.accounts.erasure(self._leaver, timeout=TIMEOUT_S)).is_finished:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        if places := files_with(_WORD.encode(), store_files(self.cluster)):
            raise SimulationError(f"MIX-2: {places} have words of the erased account")

    async def _check_leaver(self, client: AsyncClient, code: str, agg: AggType) -> None:
        """A correction that was under way during the erasure has changed the account's totals wholly, or not
        at all.
        """
        adjustments = await client.adjustments.list(code, account=self._leaver, timeout=TIMEOUT_S)
        found = [
            ((await client.query(self._leaver, code, day, timeout=TIMEOUT_S)).total or 0)
            + sum(one.change.difference for one in adjustments if one.change.period == day)
            for day in DAYS
        ]
        possible = [
            [
                total_of(agg, [event for event in events if day.start_ns <= event.timestamp < day.end_ns])
                or 0
                for day in DAYS
            ]
            for events in self._leavers_events(code)
        ]
        if found not in possible:
            raise SimulationError(f"MIX-1: {code} of the erased account: {found}, and none of {possible}")

    def _leavers_events(self, code: str) -> list[list[Event]]:
        """Return the erased account's events that count, after each number of steps that may have come before
        the erasure.
        """
        counts = range(max(self._steps_at_start[code] - 1, 0), self._steps_at_end[code] + 1)
        return [
            [one.event for one in counted(self._leaver_usage[code], self.steps[code][:count])]
            for count in counts
        ]

    async def _check_lines(self, client: AsyncClient) -> None:
        await super()._check_lines(client)
        for code in sorted(METRICS.keys() & self._of_months.keys()):
            found = await self._adjusted_line(client, self._leaver, code)
            possible = [total_of(METRICS[code], events) or 0 for events in self._leavers_events(code)]
            if found not in possible:
                raise SimulationError(
                    f"MIX-1: the month's {code} of the erased account: {found}, and none of {possible}"
                )

    def _possible_payers(self) -> list[Callable[[Usage], Any]]:
        """Today is joined if the accounts are.

        Yesterday may have been sealed while they were joined, or while they weren't.
        """
        stays, joined = self._accounts[:2]

        def payer_of(usage: Usage, days: list[Period]) -> Any:
            is_moved = any(day.start_ns <= usage.event.timestamp < day.end_ns for day in days)
            return stays if is_moved and usage.account == joined else usage.account

        today = [DAYS[2]] * self._is_joined
        return [partial(payer_of, days=days) for days in (today, [DAYS[1], *today])]

    async def _check_reads(
        self, client: AsyncClient, code: str, agg: AggType, events: dict[Any, list[Event]]
    ) -> None:
        stays, joined = self._accounts[:2]
        if self._is_joined and joined in events:
            both = sorted([*events.get(stays, ()), *events.pop(joined)], key=lambda event: event.timestamp)
            events[stays] = both
        await super()._check_reads(client, code, agg, events)


PROFILE = Profile("mixed", MixedSimulation, Options)
