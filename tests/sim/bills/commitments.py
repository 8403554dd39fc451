"""The steps of a customer whose base plan has a yearly allowance, and whose year ends during the run."""

from __future__ import annotations

import datetime as dt

from .calendars import DAY, FIRST, Anchor, Months
from .model import BASE
from .plan_steps import COMMITMENTS, Call, Subscriber
from .timelines import ADD_ON, TERM_END, Fact


class Committer(Subscriber):
    """An account that has no billing day yet. It has no trial of its base plan, and nothing is prorated."""

    async def begin(self, before: dt.datetime, zone: str) -> None:
        """Subscribe nearly one, two or three years ago."""
        starts = self._ahead(before - self._rng.randint(1, 3) * 365 * DAY, 90)
        fact = Fact("plan", self.now, starts, self._rng.choice(COMMITMENTS), anchor=Anchor.at(starts, zone))
        self._facts.billing[self._account] = Months([(FIRST, fact.anchor)])
        await self._counted(Call("subscribe", fact, {"when": starts, "anchor": starts, "time_zone": zone}))

    async def step(self, earliest: dt.datetime) -> None:
        """Renew early, change the plan or the seats, pause, cancel, or change the monthly add-on."""
        rng, phase = self._rng, self._phase(BASE)
        kind = rng.choice(("add_on", "renew", "plan", "quantity", "quantity", "pause", "cancel"))
        if phase.paid is None or kind == "add_on":
            await self._counted(self._present_call(ADD_ON))
            return
        self._counts["commitment"] += 1
        own, when = phase.paid.version.plan, rng.choice(("now", TERM_END))
        if phase.is_paused or kind == "pause":
            call = self._simple("resume" if phase.is_paused else "pause", own, "now")
        elif kind == "renew":
            await self._new_anchor()
            return
        elif kind == "cancel":
            call = self._simple(kind, own, rng.choice((TERM_END, self._ahead(self.now, 60))))
        elif kind == "plan":
            call = Call("subscribe", Fact(kind, self.now, when, rng.choice(COMMITMENTS)), {"when": when})
        else:
            when = rng.choice((when, self._instant(earliest, self.now)))
            fact = Fact(kind, self.now, when, own, quantity=rng.randint(1, 3))
            call = Call("change_subscription", fact, {"when": when})
        await self._counted(call)
