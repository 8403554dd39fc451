"""What client processes do with one account: a few calls that meet.

Each script has an account of its own, so that what came of its calls can be compared with what is possible.
`Desk` has the notes.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any

from calls.crew import Call, Crew, Member

HOUR_NS = 3_600 * 10**9
USAGE = ("calls", "tokens", "hours")


class Desk:
    """The calls on one account, in the order in which they were made."""

    def __init__(self, account: str, crew: Crew, rng: random.Random) -> None:
        self.account = account
        self.crew = crew
        self.rng = rng
        self.calls: list[Call] = []
        self._tags = 0

    async def ask(self, name: str, /, timeout: float = 0.0, by: Member | None = None, **terms: Any) -> Call:
        """Have a process make a call on the account, with a timeout that some callers have."""
        patience = timeout or self.rng.choice((0.25, 1.0, 20.0, 20.0))
        if name != "ingest":
            terms["account"] = self.account
        call = await self.crew.ask(name, patience, by, **terms)
        self.calls.append(call)
        return call

    def tag(self) -> dict[str, str]:
        """Return properties by which an event without an id is known."""
        self._tags += 1
        return {"tag": f"{self.account}.{self._tags}"}

    def event(self, metric: str, name: str | None = None, value: int = 0) -> dict[str, Any]:
        """Return an event. Those of `hours` have happened some hours ago.

        An event with an id has a time, by which a late repeat is told from new usage.
        """
        rng = self.rng
        value = value or (1 if metric == "calls" else rng.randint(1, 6))
        found: dict[str, Any] = {
            "account_id": self.account,
            "metric_code": metric,
            "value": value,
            "id": name,
        }
        if name is None:
            found["properties"] = self.tag()
        else:
            found["timestamp"] = time.time_ns()
        if metric == "hours":
            found["timestamp"] = time.time_ns() - rng.randint(2 * HOUR_NS, 30 * HOUR_NS)
        return found

    async def ingest(self, events: list[dict[str, Any]], tries: int = 0) -> Call:
        """Have a process send events."""
        return await self.ask("ingest", events=events, tries=tries or self.rng.choice((1, 2, 40)))


async def together(*calls: Awaitable[object]) -> None:
    """Make calls at the same time."""
    async with asyncio.TaskGroup() as group:
        for call in calls:
            group.create_task(_awaited(call))


async def _awaited(call: Awaitable[object]) -> None:
    await call


# ---------------------------------------------------------------- the scripts


async def events(desk: Desk) -> None:
    """Several processes send events, some of them the same; others read meanwhile."""
    rng = desk.rng
    shared = desk.event(rng.choice(USAGE), "shared")
    other = shared | {"value": shared["value"] + 1}
    batches = [
        [desk.event(rng.choice(USAGE), rng.choice((None, f"own {n}.{m}"))) for m in range(3)]
        for n in range(3)
    ]
    batches[0].append(shared)
    batches[1].append(rng.choice((shared, shared, other)))
    await together(
        *(desk.ingest(batch) for batch in batches),
        desk.ask("usage", metric_code="tokens"),
        desk.ask("explain", metric_code=rng.choice(USAGE)),
    )
    await together(desk.ask("usage", metric_code="calls"), desk.ask("usage", metric_code="tokens"))


def _take(desk: Desk, name: str) -> Awaitable[Call]:
    """Take something; a short timeout goes with an answer for the case that none comes."""
    rng = desk.rng
    metric = rng.choice(("calls", "tokens"))
    terms: dict[str, Any] = {"metric_code": metric, "value": 1 if metric == "calls" else rng.randint(1, 3)}
    if rng.random() < 0.5:
        terms["id"] = name
    else:
        terms["properties"] = desk.tag()
    otherwise = rng.choice((None, False, False, True))
    timeout = rng.choice((0.05, 0.25, 1.0)) if otherwise is not None else 0.0
    return desk.ask("take", timeout, otherwise=otherwise, **terms)


async def takes(desk: Desk) -> None:
    """More is taken than there is, some of it under one id, while others read what is left."""
    rng = desk.rng

    def same() -> Awaitable[Call]:
        terms = {"metric_code": "tokens", "value": 2, "id": "same", "otherwise": rng.choice((None, False))}
        return desk.ask("take", rng.choice((0.05, 0.25, 20.0)), **terms)

    await together(*(_take(desk, f"take {n}") for n in range(rng.randint(2, 5))), same(), same())
    if rng.random() < 0.3:
        await desk.ingest([desk.event("tokens")])
    await together(
        *(_take(desk, f"late take {n}") for n in range(rng.randint(1, 4))),
        same(),
        desk.ask("entitlement", feature="credits"),
    )
    await desk.ask("entitlement", feature="credits")


async def job(desk: Desk) -> None:
    """Two processes settle one reservation with different usage. One of them may die meanwhile."""
    rng, crew = desk.rng, desk.crew
    terms = {"feature": "credits", "id": "job"}
    await together(desk.ask("hold", amount=rng.choice((4, 8, 20)), **terms), _take(desk, "beside"))
    dying = crew.any()
    settling = asyncio.create_task(
        desk.ask("settle", used={"calls": rng.randint(1, 3), "tokens": 5}, by=dying, **terms)
    )
    others = [desk.ask("entitlement", feature="credits")]
    if rng.random() < 0.7:
        others.append(desk.ask("settle", used={"tokens": 4}, **terms))
    if rng.random() < 0.2:
        others.append(desk.ask("release", **terms))
    if rng.random() < 0.15:
        await asyncio.sleep(rng.random() * 0.02)  # so long does a settlement take
        await crew.kill(dying)
    await together(settling, *others)
    if not any(call.name == "settle" and call.is_done for call in desk.calls):
        await desk.ask("settle", 20.0, used={"tokens": 3}, **terms)
    await together(_take(desk, "afterwards"), desk.ask("entitlement", feature="credits"))


async def grants(desk: Desk) -> None:
    """A payment is told twice, and the grant is changed by two processes, while the account goes on using
    it.
    """
    rng = desk.rng
    paid: dict[str, Any] = {"feature": "credits", "amount": 20, "id": "paid"}
    other = paid | {"amount": 21} if rng.random() < 0.2 else paid
    await together(desk.ask("grant", **paid), desk.ask("grant", **other), _take(desk, "first"))
    changes = [desk.ask("change_grant", feature="credits", id="paid", amount=amount) for amount in (5, 30)]
    await together(
        *changes,
        desk.ask("grant", feature="credits", amount=3, id="gift"),
        *(_take(desk, f"take {n}") for n in range(3)),
    )
    await together(
        *(_take(desk, f"last take {n}") for n in range(2)), desk.ask("entitlement", feature="credits")
    )


async def corrections(desk: Desk) -> None:
    """Two or three people correct an event at the same time."""
    rng = desk.rng
    metric = rng.choice(USAGE[1:])
    await desk.ingest([desk.event(metric, "wrong"), desk.event(metric)], tries=40)
    named = {"metric_code": metric, "id": "wrong"}
    ways: list[Callable[[], Awaitable[Call]]] = [
        lambda: desk.ask("void", reason="a test", **named),
        lambda: desk.ask("amend", value=7, **named),
        lambda: desk.ask("amend", value=8, **named),
    ]
    await together(
        *(way() for way in rng.sample(ways, rng.choice((2, 2, 3)))), desk.ask("explain", metric_code=metric)
    )
    if rng.random() < 0.3:
        await rng.choice(ways)()
    await desk.ask("entitlement", feature="credits")


async def redone(desk: Desk) -> None:
    """Work is voided as it has failed, and two processes do it again under the same id."""
    metric = desk.rng.choice(USAGE[:2])
    await desk.ingest([desk.event(metric, "work", 2)], tries=40)
    voided = await desk.ask("void", 20.0, metric_code=metric, id="work", reason="a test")
    if voided.is_done:
        again = desk.event(metric, "work", 2)
        await together(desk.ingest([again], tries=40), desk.ingest([again], tries=40))
    await desk.ask("entitlement", feature="credits")


async def pages(desk: Desk) -> None:
    """An account uses a feature whose rate changes."""
    rng = desk.rng
    for _ in range(rng.randint(1, 4)):
        await together(
            desk.ingest([desk.event("pages", value=1)]),
            desk.ask("take", metric_code="pages", properties=desk.tag()),
        )


SCRIPTS: dict[Callable[[Desk], Awaitable[None]], int] = {
    events: 3,
    takes: 4,
    job: 4,
    grants: 3,
    corrections: 3,
    redone: 1,
    pages: 2,
}
