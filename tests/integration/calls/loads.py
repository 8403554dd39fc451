"""Bills that several programs load, replace, apply, revert and discard at the same time.

Each bill has a metric of its own, and the same few accounts. All rows of a version have the same value, which
no other version has, so a total tells which versions it is made of: every account must have all rows of one
version, or none.
"""

import asyncio
import itertools
import json
import random
from collections.abc import Iterator

from calls.client import DONE, REFUSED
from calls.crew import Call, Crew, Member
from calls.model import Register

ACCOUNTS = [f"customer {letter}" for letter in "abcdef"]
ROWS = 3  # of each account
NAME = "monthly"  # of the load


class Bill:
    """A metric with one load, and all that was told about it.

    Attributes:
        register: the value that counts; 0 where no version does.
    """

    def __init__(self, metric: str, crew: Crew, rng: random.Random) -> None:
        self.metric = metric
        self.register = Register(0)
        self.calls: list[Call] = []
        self.exports: list[
            tuple[list[int], int, int]
        ] = []  # totals, and when they were asked for and written
        self._crew = crew
        self._rng = rng
        self._values: Iterator[int] = itertools.count(1)

    async def _ask(
        self, name: str, /, by: Member | None = None, timeout: float = 0.0, **terms: object
    ) -> Call:
        patience = timeout or self._rng.choice((0.5, 5.0, 20.0))
        call = await self._crew.ask(name, patience, by, **terms)
        self.calls.append(call)
        return call

    async def _step(
        self, step: str, /, by: Member | None = None, timeout: float = 0.0, **terms: object
    ) -> Call:
        return await self._ask("load", by, timeout, step=step, metric_code=self.metric, name=NAME, **terms)

    def _note(self, call: Call, value: int) -> None:
        """Take notice that a version was applied, or may have been; 0: that none counts.

        A call that was sent again may be refused because its first attempt was carried out, and another
        change came after it.
        """
        is_doubtful = call.outcome == REFUSED and "repeated" in call.value
        if call.may_have_happened or is_doubtful:
            self.register.write(value, call.began_ns, call.ended_ns, is_done=call.is_done)

    # ------------------------------------------------------------ programs

    async def replace(self, by: Member) -> None:
        """Load the whole bill in place of the one before, and apply it. Some programs are cut off."""
        rng, value = self._rng, next(self._values)
        is_closed = rng.random() < 0.5  # whether others can't apply the version before it has all its rows
        begun = await self._step(
            *(("begin", by) if is_closed else ("create", by)), **({} if is_closed else {"replace": True})
        )
        if not begun.is_done:
            return
        events = [
            {"account_id": account, "metric_code": begun.value, "value": value, "id": f"{account} {row}"}
            for account in ACCOUNTS
            for row in range(ROWS)
        ]
        is_cut_off = rng.random() < 0.25
        for part in (events[:7], events[7:]):
            stored = await self._ask("ingest", by, 5.0, events=part, tries=30)
            if set(stored.value or ["unknown"]) != {"stored"}:
                return  # a later version took this one's place
            if is_cut_off:
                return
        if is_closed and not (await self._step("complete", by, version=begun.value)).is_done:
            return
        named = {"version": begun.value} if is_closed or rng.random() < 0.5 else {}
        self._note(await self._step("apply", by, **named), value)

    async def post(self) -> None:
        """Post the bill over HTTP, and give up and repeat until it is stored; then apply it."""
        rng, value = self._rng, next(self._values)
        rows = [f"{account},{value},2026-12-0{row + 1}\n" for account in ACCOUNTS for row in range(ROWS)]
        path = f"/v1/files?metric={self.metric}&value=cost&load={NAME}&replace=true&name=bill.csv"
        for patience in (rng.choice((0.02, 0.1, 20.0)), 0.3, *[20.0] * 8):
            stored = await self._ask(
                "post", None, patience, path=path, body="account,cost,day\n" + "".join(rows), kind="text/csv"
            )
            if stored.is_done:
                break
        else:
            return
        assert stored.value["status"] == 200, f"the bill was refused: {stored}"
        version = stored.value["body"]["versions"][self.metric] if rng.random() < 0.5 else ""
        path = f"/v1/metrics/{self.metric}/loads/{NAME}/apply"
        for patience in (0.05, 20.0, 20.0):
            applied = await self._ask(
                "post",
                None,
                patience,
                path=path,
                body=json.dumps({"version": version}),
                kind="application/json",
            )
            if applied.is_done:
                applied.outcome = DONE if applied.value["status"] == 200 else REFUSED
            self._note(applied, value)
            if applied.outcome in {DONE, REFUSED}:
                return

    async def undo(self) -> None:
        """Revert the bill, or discard what doesn't count."""
        if self._rng.random() < 0.5:
            self._note(await self._step("revert"), 0)
        else:
            await self._step("discard")

    async def read(self) -> None:
        """Read the totals of all accounts."""
        await self._ask("totals", metric=self.metric, way=self._rng.choice(("list", "ranking", "sum")))

    # ------------------------------------------------------------ checks

    def check(self, rest: list[int], now_ns: int) -> int:
        """Check all that was read on the way, and the accounts' totals at rest. Return what counts."""
        for call in self.calls:
            if call.name == "totals" and call.is_done:
                found = [call.value[0] // len(ACCOUNTS)] if call.terms["way"] == "sum" else call.value
                assert call.terms["way"] != "sum" or call.value[0] % len(ACCOUNTS) == 0, (
                    f"some accounts lack rows: {call}"
                )
                self.check_totals(found, call.began_ns, call.ended_ns, call)
        for totals, began_ns, ended_ns in self.exports:
            self.check_totals(totals, began_ns, ended_ns, "exported")
        return self.check_totals(rest, now_ns, now_ns, "at rest")

    def check_totals(self, totals: list[int], began_ns: int, ended_ns: int, what: object) -> int:
        """Check that all accounts have all rows of a version that may have counted, or none.

        Return its value.
        """
        values = set(totals) or {0}
        assert len(values) == 1, f"the accounts have several versions: {what}"
        (total,) = values
        assert total % ROWS == 0, f"the accounts lack rows: {what}"
        value, possible = total // ROWS, self.register.possible(began_ns, ended_ns)
        assert value in possible, f"version {value} counts, where {possible} may: {what}"
        return value


async def run_programs(bill: Bill, crew: Crew, rng: random.Random) -> None:
    """Have programs change a bill at the same time, while somebody reads it."""
    is_over = asyncio.Event()

    async def read_on() -> None:
        while not is_over.is_set():
            await bill.read()

    reading = asyncio.create_task(read_on())
    if rng.random() < 0.35:
        for _ in range(rng.randint(1, 3)):
            await bill.post()
    else:
        for _ in range(rng.randint(1, 3)):
            programs = [bill.replace(member) for member in rng.sample(crew.members, 2)]
            if rng.random() < 0.4:
                programs.append(bill.undo())
            await asyncio.gather(*programs)
        if rng.random() < 0.4:
            await asyncio.gather(bill.undo(), bill.undo())
    is_over.set()
    await reading
    await bill.read()
