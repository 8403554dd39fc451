"""16 applications share an outbox, and track and take for 200 accounts, while they and the server are
killed.
"""

import asyncio
import itertools
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from server import Server
from tests.sim.tracking.notes import FEATURE, LABEL, TAKEN, TRACKED, Notes, define

from tallymark import AsyncClient

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

WORKERS, ACCOUNTS, LIMIT = 16, 200, 600
AWAY_SECONDS = 60
WORKER = Path(__file__).with_name("tracking_worker.py")


class Workers:
    """The applications, over their lives."""

    def __init__(self, address, folder):
        self._address, self._folder = address, folder
        self._lives = itertools.count()
        self._rng = random.Random(1)
        self.running = [self._start() for _ in range(WORKERS)]

    def _start(self):
        journal = self._folder / f"{next(self._lives)}.journal"
        arguments = (self._address, self._folder / "outbox", journal, str(ACCOUNTS))
        return subprocess.Popen([sys.executable, WORKER, *arguments], stdin=subprocess.PIPE)

    async def run(self, seconds, *, has_deaths):
        """Let them work, and perhaps replace one every two seconds."""
        for _ in range(seconds // 2):
            await asyncio.sleep(2)
            if has_deaths:
                end(self.running.pop(self._rng.randrange(WORKERS)))
                self.running.append(self._start())

    async def stop(self):
        for worker in self.running:
            worker.stdin.close()
        assert [await asyncio.to_thread(worker.wait) for worker in self.running] == [0] * WORKERS


def end(worker):
    worker.kill()
    worker.wait()
    worker.stdin.close()


def read_journals(folder, notes, *, has_deaths):
    """Fill the notes, and count the lines.

    A client that lives withdraws a take that it has refused for lack of an answer.
    """
    counts = Counter()
    for journal in folder.glob("*.journal"):
        for line in journal.read_text().split("\n")[:-1]:
            assert not line.startswith(("dropped", "failed")), line
            what, account, metric, label = line.split()
            counts[what, metric] += 1
            if what == "begun":
                notes[account].open.add(label)
            elif what != "unsure" or not has_deaths:
                notes[account].open.remove(label)
            if what == "promised":
                notes[account].promised[metric].add(label)
    return counts


async def take_the_rest(client, notes):
    for value in (50, 7, 1):
        for number in itertools.count():
            label = f"rest/{value}/{number}"
            if not await client.take(notes.account, TAKEN, value, properties={LABEL: label}, local=True):
                break
            notes.promised[TAKEN].add(label)


@pytest.mark.parametrize("has_deaths", [False, True])
async def test_tracked_events_count_once_and_the_limit_holds(tmp_path, has_deaths):
    """Without deaths of applications, exactly the limit is served. `notes` has the rules."""
    server = Server(tmp_path / "data", log=tmp_path / "log")
    notes = {name: Notes(name, LIMIT) for name in map("customer-{}".format, range(ACCOUNTS))}
    running = []
    try:
        await server.start()
        async with AsyncClient(server.address) as client:
            await define(client)
            await asyncio.gather(*(client.grant(name, FEATURE, LIMIT) for name in notes))
        workers = Workers(server.address, tmp_path)
        running = workers.running
        for work_s, away_s in ((12, 0), (6, AWAY_SECONDS), (8, 2)):
            await workers.run(work_s, has_deaths=has_deaths)
            server.kill()
            await workers.run(away_s, has_deaths=has_deaths)
            await server.start()
        await workers.run(12, has_deaths=has_deaths)
        await workers.stop()
        counts = read_journals(tmp_path, notes, has_deaths=has_deaths)
        async with AsyncClient(server.address, outbox=tmp_path / "outbox") as client:
            await client.flush()
            async with asyncio.timeout(25):  # the shares of the last killed workers are still usable
                while any((tmp_path / "outbox").glob("*-shares*")):  # noqa: ASYNC110 - a folder has no event
                    await asyncio.sleep(0.25)
            await asyncio.gather(*(take_the_rest(client, one) for one in notes.values()))
        async with AsyncClient(server.address) as client:
            for one in notes.values():
                await one.check(client, is_exact=not has_deaths)
            events = client.list_events("customer-0", 0, 2**62, metric_code=TAKEN)
            local = [event async for event in events if event.id is not None]
        assert local, "only the events of local takes have ids"
        assert min(counts["promised", TRACKED], counts["promised", TAKEN]) > 5_000
        assert not list((tmp_path / "outbox").iterdir())
    finally:
        for worker in running:
            end(worker)
        server.kill()
