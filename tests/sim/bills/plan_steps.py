"""The steps of a history that change subscriptions: each is a call of the SDK, and the same change of the model's terms."""

from __future__ import annotations

import datetime as dt
import random
from dataclasses import replace
from typing import Any

from tallymark import Allowance, AsyncClient, Cap, Plan, Rollover

from .model import FEATURE, Facts
from .plan_model import Term, Version, term_at

BASE_PLANS, ADD_ON = ("basic", "rolling", "large", "bare"), "extra"
_SECOND = dt.timedelta(seconds=1)


def draw_version(rng: random.Random, plan: str, number: int) -> Version:
    """Return a random version of a plan."""
    if plan == "bare":
        return Version(plan, number, None)
    months = rng.choice((1, 2, 3)) if plan == "rolling" or rng.random() < 0.4 else 0
    return Version(plan, number, rng.randint(20, 150), months, rng.choice((40, 130, 10**9)))


def plan_of(version: Version) -> Plan:
    """Return a version as the SDK has it."""
    rollover = Rollover(version.cap, version.months) if version.months else None
    caps = [
        Cap("hourly", 5, "hour", per="model", alert_at_percent=[50]),
        Cap("monthly", 20, "month"),
    ]  # they change no bill
    features = (
        {}
        if version.amount is None
        else {FEATURE: Allowance(version.amount, limit="soft", per_seat=True, rollover=rollover, caps=caps)}
    )
    return Plan(
        version.plan,
        features,
        description=str(version.number),
        kind="add_on" if version.plan == ADD_ON else "base",
    )


class Subscriber:
    """An account with a billing day. `call` repeats a call until it is answered, and `current` has each plan's current version."""

    def __init__(
        self, account: str, facts: Facts, rng: random.Random, current: dict[str, Version], call: Any
    ) -> None:
        self._account, self._facts, self._rng, self._current, self._call = account, facts, rng, current, call
        self._migrations: list[tuple[dt.datetime, Version]] = []  # scheduled ones

    def _terms(self, plan: str) -> list[Term]:
        return self._facts.terms.setdefault((self._account, ADD_ON if plan == ADD_ON else ""), [])

    def _from(self, plan: str, *terms: Term, since: dt.datetime | None = None) -> None:
        own = self._terms(plan)
        own[:] = [*(one for one in own if one.starts < (since or terms[0].starts)), *terms]

    def _at_once(self, now: dt.datetime) -> dt.datetime:
        """Return an instant after all changes that were made at once in this round."""
        starts = [one.starts for plan in ("", ADD_ON) for one in self._terms(plan) if not one.was_scheduled]
        return max([now, *starts]) + _SECOND

    async def begin(self, client: AsyncClient, starts: dt.datetime, zone: str) -> None:
        """Subscribe from the start of a month, which may give the account its billing day."""
        plan = self._rng.choice(BASE_PLANS[:3])
        await self._call(client.subscribe, self._account, plan, when=starts, time_zone=zone)
        self._from(plan, Term(starts, self._current[plan]))

    async def step(self, client: AsyncClient, now: dt.datetime, past: dt.datetime | None) -> str:
        """Make a change, and return its kind. `past` is an instant from which a change may hold, as far as bills are concerned."""
        rng, plan = self._rng, self._rng.choice((*BASE_PLANS, "rolling", ADD_ON))
        terms, at_once = self._terms(plan), self._at_once(now)
        current, month_end = term_at(terms, at_once), self._facts.month(self._account, now)[1]
        is_same = current.version is not None and current.version.plan == plan
        wanted = Term(at_once, current.version if is_same else self._current[plan], rng.randint(1, 3))
        kinds = ["upgrade", "cancel_now"]
        if not current.is_trial:
            kinds += ["change", "change", "cancel", "withdraw"] if plan != ADD_ON else []
            kinds += ["trial"] * (
                not is_same and plan != ADD_ON and all(one.starts < at_once for one in terms)
            )
            kinds += ["backdate"] * 3 * (past is not None and all(one.starts < past for one in terms))
        kind, options = rng.choice(kinds), {"quantity": wanted.quantity}
        if kind in {"cancel", "cancel_now", "withdraw"}:
            if current.version is None:
                return "nothing"
            await self._end(client, kind, current, at_once, month_end)
            return kind
        following = []
        if kind == "backdate":
            is_prorated = rng.random() < 0.5 and wanted.amount != current.amount
            wanted = replace(wanted, starts=past, is_prorated=is_prorated)
            options |= {"when": past, "first_month": "prorated" if is_prorated else "whole"}
        elif kind == "trial":
            ends = now.replace(minute=30) + dt.timedelta(days=rng.choice((7, 30)))
            wanted, following = (
                replace(wanted, is_trial=True),
                [replace(current, starts=ends, was_scheduled=True, is_prorated=False)],
            )
            options |= {"trial_ends_at": ends}
        elif kind == "upgrade":
            options |= {"when": "now"}
        elif current.version is not None and (
            wanted.quantity < current.quantity if is_same else (wanted.amount or 0) < (current.amount or 0)
        ):
            kind, wanted = "downgrade", replace(wanted, starts=month_end, was_scheduled=True)
        await self._call(client.subscribe, self._account, plan, **options)
        self._from(plan, wanted, *following)
        self._migrate_again(at_once)
        return kind

    async def _end(
        self, client: AsyncClient, kind: str, current: Term, now: dt.datetime, month_end: dt.datetime
    ) -> None:
        plan = current.version.plan
        if kind == "withdraw":
            await self._call(client.withdraw_change, self._account, plan)
            self._from(plan, since=now)
        elif kind == "cancel":
            await self._call(client.cancel, self._account, plan)
            self._from(plan, Term(month_end, was_scheduled=True))
        else:  # after a trial the former plan holds again
            await self._call(client.cancel, self._account, plan, when="now")
            later = [one for one in self._terms(plan) if one.starts > now and not one.is_trial]
            first, *others = later if current.is_trial else [Term(now)]
            self._from(plan, replace(first, starts=now, was_scheduled=False), *others)
        self._migrate_again(now)

    def erase(self, now: dt.datetime) -> None:
        """Take notice that the account was erased."""
        for plan in ("", ADD_ON):
            self._from(plan, Term(self._at_once(now)))

    def migrate(self, version: Version, now: dt.datetime, *, waits: bool) -> None:
        """Take notice that all subscribers of a plan were migrated."""
        since = self._facts.month(self._account, now)[1] if waits else self._at_once(now)
        if self._migrate(version, since, waits=waits) and waits:
            self._migrations.append((since, version))

    def _migrate(self, version: Version, since: dt.datetime, *, waits: bool) -> bool:
        terms = self._terms(version.plan)
        later = [one for one in terms if one.starts >= since]
        if (current := term_at(terms, since)).starts < since:
            later.insert(0, replace(current, starts=since, was_scheduled=waits, is_prorated=False))
        due = [
            one
            for one in later
            if one.version and one.version.plan == version.plan and one.version.number < version.number
        ]
        if due:
            self._from(version.plan, *(replace(one, version=version) if one in due else one for one in later))
        return bool(due)

    def _migrate_again(self, now: dt.datetime) -> None:
        """Keep the scheduled migrations of plans that the account stays on."""
        for since, version in self._migrations:
            if since > now:
                self._migrate(version, since, waits=True)
        self._migrations = [
            one for one in self._migrations if term_at(self._terms(one[1].plan), one[0]).version == one[1]
        ]
