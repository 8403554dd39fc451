"""Applications that call a server at its URL in every way, and keep their own ledger of what it owes them."""

import asyncio
import contextlib
import itertools
import random
import ssl
import subprocess
from collections import defaultdict
from pathlib import Path

import aiohttp
from deployment import ADMIN_KEY, IDLE_SECONDS
from engine import wait_until
from tests.clients.javascript import PACKAGE, started

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AsyncClient,
    Draw,
    Event,
    Feature,
    MetricSchema,
    TallymarkError,
)
from tallymark_protocol.periods.boundaries import ALL_TIME

PATIENCE_SECONDS = 240  # longer than any outage, so that a call without an id never has to fail
ALLOWANCE = 10**12
# For each line of its input, the program sends one event and one take, without ids.
JAVASCRIPT = f"""
import {{ createInterface }} from "node:readline";
import {{ Client }} from "tallymark";

const client = new Client(process.argv[1], {{ key: "{ADMIN_KEY}", timeoutMs: {PATIENCE_SECONDS * 1000} }});
for await (const line of createInterface(process.stdin)) {{
  const [account, sent, taken] = line.split(" ");
  const [receipt, answer] = await Promise.all([
    client.ingest({{ account, metric: "units", value: Number(sent) }}),
    client.take(account, "units", Number(taken)),
  ]);
  console.log(String(receipt.ok && answer.allowed));
}}
"""


async def define(client: AsyncClient) -> None:
    await client.metrics.create(MetricSchema(code="units", agg_type=AggType.SUM))
    await client.features.create(Feature("api", draws=[Draw("units")], default=Allowance(ALLOWANCE)))
    await client.metrics.create(
        MetricSchema(code="signups", thresholds=[AlertThreshold(code="first", value=1)])
    )


class Callers:
    """The callers behind one proxy. Each caller has its own client and its own account.

    A caller is a method that makes one call, and returns the values that the server has accepted. The values
    are random, so that a lost event and a doubled event don't cancel each other.

    Attributes:
        ledger: those values, by account.
        signups: the accounts that must have raised an alert.
        alerts: the ids of the alerts that the subscription has delivered, by account.
    """

    def __init__(self, name: str, url: str, seed: int, authority: Path, folder: Path) -> None:
        self._name, self._url, self._seed, self._folder = name, url, seed, folder
        self._context = ssl.create_default_context(cafile=authority)
        self._ids = (f"{name}-{number}" for number in itertools.count())
        self.is_stopping = False
        self.ledger: dict[str, list[int]] = defaultdict(list)
        self.signups: set[str] = set()
        self.alerts: dict[str, set[str]] = defaultdict(set)

    async def run(self) -> None:
        """Call until `is_stopping`, then finish all calls, and wait for their alerts."""
        program = ["node", "--input-type=module", "-e", JAVASCRIPT, self._url]
        async with (
            aiohttp.ClientSession(headers={"Authorization": f"Bearer {ADMIN_KEY}"}) as self._session,
            started(*program, cwd=PACKAGE, stdin=subprocess.PIPE) as self._node,
            asyncio.TaskGroup() as background,
        ):
            subscription = background.create_task(self._subscribe())
            async with asyncio.TaskGroup() as tasks:
                for caller in (self.batch, self.take, self.take_by_id, self.http, self.javascript, self.rare):
                    tasks.create_task(self._repeat(caller))
                tasks.create_task(self._repeat(self.track, outbox=self._folder / self._name))
            await wait_until(lambda: self.signups <= self.alerts.keys(), "an alert for each signup")
            subscription.cancel()

    async def _repeat(self, caller, **options) -> None:
        account = f"{self._name}-{caller.__name__}"
        rng, accepted = random.Random(f"{self._seed} {account}"), self.ledger[account]
        async with AsyncClient(self._url, key=ADMIN_KEY, timeout=PATIENCE_SECONDS, **options) as client:
            while not self.is_stopping:
                accepted += await caller(client, account, rng)
                await asyncio.sleep(rng.uniform(0, 0.02))
            await client.flush()

    async def _subscribe(self) -> None:
        async with (
            AsyncClient(self._url, key=ADMIN_KEY) as client,
            client.alerts.subscribe(metric_codes="signups", since={}) as alerts,
        ):
            async for alert in alerts:
                self.alerts[alert.account].add(alert.id)

    async def batch(self, client, account, rng) -> list[int]:
        values = _values(rng, rng.randint(1, 200))
        assert (await client.ingest([Event(account, "units", value) for value in values])).ok
        return values

    async def take(self, client, account, rng) -> list[int]:
        values = _values(rng, 1)
        assert (await client.take(account, "units", *values)).allowed
        return values

    async def take_by_id(self, client, account, rng) -> list[int]:
        """Give up soon, and call again with the same id."""
        values, take_id = _values(rng, 1), next(self._ids)
        while True:
            try:
                assert (await client.take(account, "units", *values, id=take_id, timeout=1)).allowed
            except TallymarkError as error:
                if not error.retriable:
                    raise
            else:
                return values

    async def track(self, client, account, rng) -> list[int]:
        values = _values(rng, 1)
        client.track(Event(account, "units", *values))
        return values

    async def http(self, _, account, rng) -> list[int]:
        values = _values(rng, rng.randint(1, 20))
        events = [
            {"account": account, "metric": "units", "value": one, "id": next(self._ids)} for one in values
        ]
        while True:
            with contextlib.suppress(aiohttp.ClientError):
                async with self._session.post(
                    f"{self._url}/v1/events", json=events, ssl=self._context
                ) as answer:
                    text = await answer.text()
                    if answer.status == 200:
                        return values
                    assert answer.status in {429, 502, 503, 504}, text
            await asyncio.sleep(0.2)

    async def javascript(self, _, account, rng) -> list[int]:
        sent, taken = _values(rng, 2)
        self._node.stdin.write(f"{account} {sent} {taken}\n".encode())
        assert await self._node.stdout.read(10_000) == b"true\n"
        return [sent, taken]

    async def rare(self, client, account, rng) -> list[int]:
        """Call at about the moment at which the proxy cuts the idle connection, and raise alerts."""
        await asyncio.sleep(IDLE_SECONDS + rng.choice([rng.uniform(-0.02, 0), 1]))
        values, signups = _values(rng, 1), [next(self._ids) for _ in range(5)]
        events = [Event(account, "units", *values), *(Event(one, "signups") for one in signups)]
        assert (await client.ingest(events)).ok
        self.signups.update(signups)
        return values

    async def wait_served(self) -> None:
        """Wait until each busy caller has finished another call."""
        before = {name: len(values) for name, values in self.ledger.items() if not name.endswith("rare")}
        for name, count in before.items():
            await wait_until(
                lambda name=name, count=count: len(self.ledger[name]) > count, f"a call of {name}"
            )

    async def check(self) -> None:
        """The server has exactly the ledger's events, and each signup has raised one alert."""
        async with AsyncClient(self._url, key=ADMIN_KEY) as client:
            totals = {name: (await client.query(name, "units", ALL_TIME)).value for name in self.ledger}
        assert {name: (total.count, total.sum) for name, total in totals.items()} == {
            name: (len(values), sum(values)) for name, values in self.ledger.items()
        }
        own = {name: len(ids) for name, ids in self.alerts.items() if name.startswith(self._name)}
        assert own == dict.fromkeys(self.signups, 1)


def _values(rng: random.Random, count: int) -> list[int]:
    return [rng.randint(1, 100_000) for _ in range(count)]
