"""Real hosts run an application with an outbox.

Readers hang up, workers are recycled and killed, and the server goes away. Every unit that the application's
own journal has counts once, but for requests in flight at a kill. No share or reservation stays held.
"""

import asyncio
import contextlib
import itertools
import os
import re
import signal
import socket
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from tallymark import AggType, Allowance, AsyncClient, Draw, Feature, MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME

APPS = Path(__file__).with_name("apps")
BIN = Path(sys.executable).parent
EXPRESS = Path(__file__).parents[2] / ".clients/node_modules/express"
ACCOUNTS = ("acme", "globex")
RELEASED_S = 25  # after a worker's end
# Node's primary keeps a connection that it has passed to a killed worker, so its callers give up. The other
# hosts' callers wait: their connections stay in the backlog while new workers start, and are served then.
NODE_TIMEOUT_S = 5

UVICORN = "uvicorn --port {port} --workers 3 --limit-max-requests 60 --no-access-log "
GUNICORN = "gunicorn --bind 127.0.0.1:{port} --workers 3 --max-requests 60 --no-control-socket "
UWSGI = (
    "uwsgi --http-socket 127.0.0.1:{port} --home {prefix} --module flask_app:app "
    "--processes 3 --disable-logging "
)
HOSTS = {
    "uvicorn, FastAPI": UVICORN + "fastapi_app:app",
    "Node's cluster": "node {apps}/node_app.mjs {port}",
    "uvicorn, mounted FastAPI": UVICORN + "fastapi_app:mounted",
    "uvicorn, Django": UVICORN + "django_asgi_app:app",
    "gunicorn, Flask": GUNICORN + "flask_app:app",
    "gunicorn with preload, Flask": GUNICORN + "--preload flask_app:app",
    "gunicorn with gevent, Django": GUNICORN + "--worker-class gevent django_app:wsgi",
    "gunicorn with gevent and preload, Django": GUNICORN + "--worker-class gevent --preload patched_app:wsgi",
    "uWSGI, Flask": UWSGI + "--master --max-requests 60 --min-worker-lifetime 0",
    "uWSGI without a master, Flask": UWSGI + "--processes 8",  # no worker is replaced
    "Celery's prefork": "python {apps}/celery_app.py {port}",
    "Express": "env EXPRESS={express} node {apps}/node_app.mjs {port}",
}
# One host for each kind of server. The other hosts are in the release tier.
TIERS = {
    "uvicorn, FastAPI": pytest.mark.ci,
    "gunicorn with gevent and preload, Django": pytest.mark.long,
    "uWSGI, Flask": pytest.mark.long,
    "Celery's prefork": pytest.mark.long,
    "Express": pytest.mark.long,
}


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@contextlib.contextmanager
def running(words, folder, log, **environment):
    """Yield a process, and kill it afterwards with all that it has started."""
    environment |= {"PATH": f"{BIN}:{os.environ['PATH']}", "PYTHONPATH": str(APPS)}
    with (
        (folder / log).open("ab") as output,
        subprocess.Popen(
            words,
            cwd=folder,
            env=os.environ | environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
        ) as process,
    ):
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


class Traffic:
    """The customers of one host."""

    def __init__(self, port, folder, timeout):
        self._port, self._journal, self._timeout = port, folder / "journal", timeout
        self._numbers = itertools.count()
        self.workers = []  # the process of each answer
        self.unanswered = set()  # the ids of calls

    async def _request(self, target):
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        writer.write(f"GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        return reader, writer

    async def get(self, target):
        """Return a response; nothing if its worker is away, or was killed."""
        with contextlib.suppress(OSError):
            reader, writer = await self._request(target)
            with contextlib.closing(writer):
                async with asyncio.timeout(self._timeout):
                    return await reader.read()
        return b""

    async def call(self):
        """Make a request, of which every tenth fails in the application. Return whether it had an answer."""
        number = next(self._numbers)
        response = await self.get(
            f"/call?id={number}&account={ACCOUNTS[number % 2]}&fails={int(number % 10 == 9)}"
        )
        if response[9:12] == b"200" and (found := re.search(rb"pid=(\d+)", response)):
            self.workers.append(int(found[1]))
        if response[9:12] not in {b"200", b"500", b"503"}:
            self.unanswered.add(str(number))
        return bool(response)

    async def calls(self, count):
        async def some():
            for _ in range(count // 4):
                while not await self.call():  # noqa: ASYNC110 - no worker is up
                    await asyncio.sleep(0.1)

        await asyncio.gather(*(some() for _ in range(4)))

    @contextlib.asynccontextmanager
    async def stream(self):
        """Read the start of a stream, and hang up at the block's end.

        Wait until the application has noticed.
        """
        while True:
            request = str(next(self._numbers))
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):  # the worker is being recycled
                reader, writer = await self._request(f"/stream?id={request}")
                try:
                    await reader.readuntil(b"token\n")
                    break
                except BaseException:
                    writer.close()
                    raise
        yield
        writer.close()
        await until(lambda: "ended" in self.steps()[request])

    def steps(self):
        found = defaultdict(Counter)
        for line in self._journal.read_text().splitlines():
            step, request, _ = line.split()
            found[request][step] += 1
        return found


async def until(condition):
    while not (await found if asyncio.iscoroutine(found := condition()) else found):  # noqa: ASYNC110
        await asyncio.sleep(0.1)


@pytest.mark.parametrize(
    "host", [pytest.param(host, marks=TIERS.get(host, pytest.mark.release)) for host in HOSTS]
)
async def test_every_served_unit_counts_once(host, tmp_path):
    gateway, api, port = free_port(), free_port(), free_port()
    dev = [BIN / "tallymark", "dev", "--port", str(gateway), "--api-port", str(api), "--data-dir", "data"]
    words = HOSTS[host].format(port=port, apps=APPS, prefix=sys.prefix, express=EXPRESS).split()
    addresses = {"GATEWAY": f"127.0.0.1:{gateway}", "API": f"http://127.0.0.1:{api}"}
    traffic = Traffic(port, tmp_path, NODE_TIMEOUT_S if "node" in words else None)
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as server, contextlib.ExitStack() as stack:
        server.enter_context(running(dev, tmp_path, "server.log"))
        async with AsyncClient(addresses["GATEWAY"], timeout=60) as admin, asyncio.timeout(120):
            for code in ("requests", "served", "tokens"):
                await admin.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
            await admin.features.create(Feature("api", [Draw("requests")], Allowance(100_000)))
            await admin.features.create(Feature("credits", [Draw("tokens")], Allowance(100_000)))
            stack.enter_context(running(words, tmp_path, "host.log", **addresses))

            async def held():
                subjects = [("reader", "credits"), *((account, "api") for account in ACCOUNTS)]
                return sum([(await admin.entitlement(*subject)).held for subject in subjects])

            await traffic.calls(240)
            for _ in range(3):
                async with traffic.stream():
                    await traffic.calls(8)

            async with traffic.stream():
                server.close()
                await traffic.calls(8)
            await traffic.calls(24)
            os.kill(traffic.workers[-1], signal.SIGKILL)
            await traffic.calls(8)
            server.enter_context(running(dev, tmp_path, "server.log"))
            await until(admin.metrics.list)

            await traffic.calls(120)
            calling = asyncio.create_task(traffic.calls(80))
            count = len(traffic.workers)
            await until(lambda: len(traffic.workers) > count + 20)
            for worker in {*traffic.workers[-5:]}:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(worker, signal.SIGKILL)
            killed = loop.time()
            await calling
            while await held():
                assert loop.time() - killed < RELEASED_S, (tmp_path / "host.log").read_text()[-3_000:]
                await traffic.get("/health")  # a mounted application starts with its first request
                await asyncio.sleep(0.25)

            async def counted():
                requests, served = [
                    sum([(await admin.query(one, code, ALL_TIME)).sum for one in ACCOUNTS])
                    for code in ("requests", "served")
                ]
                return requests, served, (await admin.query("reader", "tokens", ALL_TIME)).sum

            steps = traffic.steps()
            tokens = sum(one["token"] for one in steps.values())
            served = sum(one["served"] for request, one in steps.items() if request not in traffic.unanswered)
            in_flight = len(traffic.unanswered & steps.keys())  # at a kill: they may or may not count
            await until(
                lambda: not any(path.stat().st_size > 12 for path in (tmp_path / "outbox").glob("*-outbox*"))
            )
            requests, tracked, used = await counted()
    print(
        f"{host}: served {served}, in flight {in_flight}, taken {requests}, tracked {tracked}, tokens {used} "
        f"of {tokens}"
    )
    assert len({*traffic.workers}) > 4, "workers were recycled"
    assert used == tokens >= 4
    assert in_flight <= 8
    assert served <= requests <= served + in_flight
    assert served <= tracked <= served + in_flight
    assert "Traceback" not in "".join(
        part
        for part in (tmp_path / "host.log").read_text().split("\n\n")
        if "tallymark/" in part and "our fault" not in part and "SoftTimeLimit" not in part
    )
