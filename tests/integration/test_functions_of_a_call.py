"""The way of an event and of a running total stays short: few Python functions run for one call.

Each function costs time, but too little for a test to measure. So a profiler counts the functions, in the
server and in the SDK. Only functions that run in every short round of calls count. Work in the background,
such as the fold, checkpoints and telemetry, is missing in some rounds, even on a busy machine.
"""

import asyncio
import os
import pickle
import signal
import sys
from collections import Counter
from itertools import count
from pathlib import Path

import pytest
from counting_server import start_counting
from ready_made import ReadyMade

from tallymark import AggType, AsyncClient, Event, MetricSchema
from tallymark_runtime.system.loops import new_event_loop

pytestmark = pytest.mark.ci

# How many Python functions run for a call. Whoever makes the way shorter lowers the number.
BOUNDS = {
    ("one event", "server"): 104,
    ("one event", "SDK"): 34,
    ("one total", "server"): 55,
    ("one total", "SDK"): 23,
}
ROOM = 1.1  # so many times its number are allowed for a call

ROUNDS = 40
CALLS = 10  # of a round

ROOT = Path(__file__).parents[2]

Functions = Counter[tuple[str, int, str]]
"""How often functions run for a call; each by its file, line and name."""


def functions_of(counted: Functions) -> Functions:
    """Return the functions of one call of a round, without those of this test.

    In one call of a round, a function may be missing: the server may go on a little after its last answer.
    """
    return Counter(
        {function: (runs + 1) // CALLS for function, runs in counted.items() if function[0] != __file__}
    )


def listed(functions: Functions) -> str:
    """Return the functions and how often they run, by file."""
    files: dict[str, Functions] = {}
    for function, runs in functions.items():
        files.setdefault(function[0], Counter())[function] = runs
    lines = []
    for file, found in sorted(files.items(), key=lambda item: -item[1].total()):
        lines.append(f"{found.total():4} {file.removeprefix(f'{ROOT}/')}")
        lines += [f"{runs:8} {name}, line {line}" for (_, line, name), runs in found.most_common()]
    return "\n".join(lines)


class CountingServer:
    """A `tallymark dev` that counts its functions.

    Attributes:
        address: the gateway's address.
    """

    def __init__(self, folder: Path) -> None:
        self._counts = folder / "server.counts"
        command = [sys.executable, str(Path(__file__).with_name("counting_server.py")), str(self._counts)]
        command += ["dev", "--port", "0", "--api-port", "0", "--data-dir", str(folder / "data")]
        environment = {name: text for name, text in os.environ.items() if not name.startswith("TALLYMARK_")}
        environment["TALLYMARK_POLL_US"] = (
            "0"  # how often a waiting server looks for a call depends on the caller
        )
        with (folder / "server.log").open("w") as log:
            self._process = ReadyMade(command, env=environment, stdout=None, stderr=log.fileno())
        self.address = dict(word.split("=", 1) for word in self._wait_line("ready").split()[1:])["gateway"]

    def _wait_line(self, beginning: str) -> str:
        line = self._process.stdout.readline()
        assert line.startswith(beginning), "the server has ended"
        return line

    def begin(self) -> None:
        """Begin a round."""
        self._process.send_signal(signal.SIGUSR1)
        self._wait_line("begun")

    def end(self) -> Functions:
        """End the round, and return its functions."""
        self._process.send_signal(signal.SIGUSR2)
        self._wait_line("ended")
        return functions_of(pickle.loads(self._counts.read_bytes()))

    def close(self) -> None:
        """End the server."""
        self._process.kill()
        self._process.wait()
        self._process.stdout.close()


@pytest.fixture
def counting_server(tmp_path):
    """A running server."""
    server = CountingServer(tmp_path)
    yield server
    server.close()


async def count_functions(server: CountingServer) -> dict[tuple[str, str], Functions]:
    """Return the functions of each call and process in `BOUNDS`."""
    ids = count(1_000)
    found = {}
    async with AsyncClient(server.address) as client:
        await client.metrics.create(MetricSchema(code="m", agg_type=AggType.SUM))
        # All events are of one account, so that one partition is folded now and then, and not several.
        calls = {
            "one event": lambda: client.ingest(Event(1, "m", 5, id=f"event-{next(ids)}")),
            "one total": lambda: client.query_realtime(1, "m"),
        }
        for what, call in calls.items():
            await call()  # the first call connects
            rounds: dict[str, list[Functions]] = {"server": [], "SDK": []}
            for _ in range(ROUNDS):
                server.begin()
                counted = start_counting()
                try:
                    for _ in range(CALLS):
                        await call()
                finally:
                    sys.setprofile(None)
                rounds["server"].append(server.end())
                rounds["SDK"].append(functions_of(counted))
            for where, (first, *others) in rounds.items():
                for other in others:
                    first &= other
                found[what, where] = first
    return found


def test_few_functions_run_for_a_call(counting_server):
    """No call needs over a tenth more functions than its bound.

    A failure lists all functions of the call, by file.
    """
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        found = runner.run(count_functions(counting_server))
    longer = [
        f"{what}: {functions.total()} functions in the {where}, over {ROOM} × "
        f"{BOUNDS[what, where]}:\n{listed(functions)}"
        for (what, where), functions in found.items()
        if functions.total() > ROOM * BOUNDS[what, where]
    ]
    assert not longer, "\n\n".join(longer)
