"""Measures the server's processor time for single HTTP requests, beside an empty aiohttp handler."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import select
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import click

from tallymark import AsyncClient, Draw, Feature, MetricSchema
from tallymark_bench.harness import measured_server
from tallymark_bench.harness.server_readings import free_port
from tallymark_bench.peers import http_rates
from tallymark_bench.peers.private_server import private_folder, private_server
from tallymark_protocol.definitions.features import grant_event

# Work that is due by the clock would count for whichever round it falls into.
_SETTINGS: Final = {
    "poll_us": 0,
    "lease_ttl_seconds": 30,
    "checkpoint_interval_seconds": 86_400,
    "archive_interval_seconds": 86_400,
}
# The headers of the JavaScript client in Node.js. The Go client sends fewer.
_READING: Final = (
    "connection: keep-alive\r\nAuthorization: Bearer {key}\r\naccept: */*\r\naccept-language: *\r\n"
    "sec-fetch-mode: cors\r\nuser-agent: node\r\naccept-encoding: gzip, deflate\r\n"
)
_WRITING: Final = _READING + "Content-Type: application/json\r\nIdempotency-Key: #\r\n"
_MODEL: Final = "gpt-5.4-mini"
_OUTLINE: Final = {
    "fields": {
        "/model": {"count": 1, "names": [_MODEL]},
        "/max_completion_tokens": {"count": 1, "sum": 100},
        "/messages": {"count": 1},
        "/messages/content": {"count": 1, "size": 400},
    },
    "size": 500,
}


class Load(NamedTuple):
    """One kind of request. `@` stands for the account, and `#` for a text that is new in each request."""

    path: str
    document: dict[str, object] | None = None
    headers: str = _WRITING


# The empty handler gets a request with few headers, because aiohttp spends time on each.
BASELINE: Final = Load(
    "/v1/events",
    {"account": 1, "metric": "plain"},
    "Authorization: Bearer {key}\r\nContent-Type: application/json\r\n",
)
LOADS: Final = {
    "event": Load("/v1/events", {"account": "@", "metric": "plain"}),
    "take": Load("/v1/take", {"account": "@", "metric": "calls"}),
    "reservation": Load(
        "/v1/reservations", {"account": "@", "feature": "held", "amount": 1, "id": "#", "seconds": 1}
    ),
    "settlement": Load(
        "/v1/reservations/settle", {"account": "@", "feature": "held", "id": "#", "used": {"held": 1}}
    ),
    "total": Load("/v1/usage?metric=plain&account=@", None, _READING),
    "entitlement": Load("/v1/entitlements?feature=calls&account=@", None, _READING),
    "model-call": Load(
        "/v1/model-calls",
        {"account": "@", "feature": "ai", "id": "#", "host": "api.openai.com", "path": "/v1/chat/completions"}
        | {"request": _OUTLINE, "seconds": 1},
    ),
    # Last, because the gate returns its shares after a round.
    "gate": Load("/v1/gate/calls", None, "Tallymark-Key: {key}\r\nTallymark-Account: @\r\n"),
}
_UNRELEASED: Final = frozenset({"model-call"})  # the other checkout may lack their routes


class Server(NamedTuple):
    """A process that answers HTTP requests."""

    pid: int
    port: int
    key: str = "none"


def _names() -> list[str]:
    return [f"customer-{number}" for number in range(http_rates.ACCOUNTS)]


def requests_of(load: Load, key: str) -> Iterator[bytes]:
    """Yield a load's requests, for one account after the other."""
    body = "" if load.document is None else json.dumps(load.document, separators=(",", ":"))
    head = f"{'POST' if body else 'GET'} {load.path} HTTP/1.1\r\nHost: localhost\r\n{load.headers}"
    for number, name in enumerate(itertools.cycle(_names()), time.time_ns()):
        own_head, own_body = (text.replace("@", name).replace("#", f"{number:032x}") for text in (head, body))
        length = f"content-length: {len(own_body)}\r\n" if body else ""
        yield f"{own_head.format(key=key)}{length}\r\n{own_body}".encode()


def _exchange(sockets: Sequence[socket.socket], requests: list[bytes]) -> None:
    """Send requests, one at a time on each socket. Each response is short enough to arrive in one piece."""
    by_number, left = {one.fileno(): one for one in sockets}, len(requests)
    with select.epoll() as ready:
        for one in sockets[:left]:
            ready.register(one, select.EPOLLIN)
            one.sendall(requests.pop())
        while left:
            for number, _ in ready.poll():
                response, left = by_number[number].recv(4096), left - 1
                if not response.startswith(b"HTTP/1.1 20") or b'"allowed":false' in response:
                    raise click.ClickException(f"a request has failed: {response!r}")
                if requests:
                    by_number[number].sendall(requests.pop())


def cost_us(server: Server, load: Load, connections: int, count: int) -> float:
    """Send so many requests, and return the processor time of all the server's threads for each."""
    requests = requests_of(load, server.key)
    clock = ~server.pid << 3 | 2  # as `clock_getcpuclockid` gives it on Linux
    with contextlib.ExitStack() as stack:
        address = "127.0.0.1", server.port
        sockets = [stack.enter_context(socket.create_connection(address)) for _ in range(connections)]
        _exchange(sockets, list(itertools.islice(requests, connections)))  # each shows its key
        measured = list(itertools.islice(requests, count))
        began_s = time.clock_gettime(clock)
        _exchange(sockets, measured)
        return (time.clock_gettime(clock) - began_s) * 1e6 / count


async def _prepare(address: str) -> str:
    async with AsyncClient([address], timeout=120) as client:
        await client.metrics.create(MetricSchema(code="held"))
        await client.features.create(Feature(code="held", draws=[Draw("held")]))
    return await http_rates.prepare(
        address,
        [grant_event(name, code, 10**15, id="plan") for name in _names() for code in ("calls", "held", "ai")],
    )


def _start(stack: contextlib.ExitStack, checkout: Path | None) -> Server:
    target = stack.enter_context(measured_server.fresh(checkout, **_SETTINGS))
    folder = stack.enter_context(private_folder())
    environment = target.environment() | {"TALLYMARK_SERVER": target.address}
    for words in (("rates", _MODEL, "--markup", "0"), ("apply", "--yes")):
        command = [*measured_server.TALLYMARK, *words]
        subprocess.run(command, cwd=folder, env=environment, check=True, stdout=subprocess.DEVNULL)
    key = asyncio.run(_prepare(target.address))
    server = Server(target.process.pid, int(target.api.rpartition(":")[2]), key)
    cost_us(server, LOADS["event"], http_rates.CONNECTIONS, http_rates.ACCOUNTS)  # the API learns the names
    return server


def _start_empty(stack: contextlib.ExitStack) -> Server:
    port = free_port()
    command = [sys.executable, "-m", "tallymark_bench.peers.empty_handler", str(port)]
    empty = stack.enter_context(private_server(command, stack.enter_context(private_folder())))

    async def wait() -> None:
        _, writer = await empty.wait_connected(lambda: asyncio.open_connection("127.0.0.1", port), (OSError,))
        writer.close()

    asyncio.run(wait())
    return Server(empty.process.pid, port)


@click.command(help=f"{__doc__} Another CHECKOUT is measured in the same rounds: run `make core` there.")
@click.argument("checkout", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--only", multiple=True, type=click.Choice(list(LOADS)), help="Run this load; repeatable.")
@click.option("--connections", default=http_rates.CONNECTIONS, type=click.IntRange(1), show_default=True)
@click.option("--rounds", default=7, type=click.IntRange(1), show_default=True)
@click.option("--requests", default=10_000, type=click.IntRange(1), show_default=True, help="In each round.")
def main(checkout: Path | None, only: Sequence[str], connections: int, rounds: int, requests: int) -> None:
    """Print the median and range of each load's cost, and its rate as a fraction of the empty handler's."""
    with contextlib.ExitStack() as stack:
        servers = {"empty": _start_empty(stack), "this": _start(stack, None)}
        if checkout is not None:
            servers["other"] = _start(stack, checkout)
        click.echo("request      server    µs  range    fraction")
        for name in only or LOADS:
            titles = [one for one in servers if one != "other" or name not in _UNRELEASED]
            costs: dict[str, list[float]] = {one: [] for one in titles}
            for _, title in itertools.product(range(rounds), titles):
                load = BASELINE if title == "empty" else LOADS[name]
                costs[title].append(cost_us(servers[title], load, connections, requests))
            for title, own in costs.items():
                fraction = statistics.median(
                    base / one for base, one in zip(costs["empty"], own, strict=True)
                )
                spread = f"{min(own):.0f} to {max(own):.0f}"
                click.echo(f"{name:12} {title:6} {statistics.median(own):5.0f}  {spread:12} {fraction:4.2f}")


if __name__ == "__main__":
    main()
