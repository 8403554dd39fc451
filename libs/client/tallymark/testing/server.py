"""`Server`: starts and stops a server for one test, and moves its clock."""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import os
import sys
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from tallymark import hosts
from tallymark.blocking.client import Client
from tallymark.client import AsyncClient, _clients
from tallymark.testing.processes import ServerProcess, return_process, take_process
from tallymark_framing.addresses import host_and_port
from tallymark_protocol.errors import InvalidRequestError, TallymarkError
from tallymark_protocol.messages import GetTopology, Topology
from tallymark_protocol.periods.instants import from_ns, rfc3339
from tallymark_protocol.rules.clock_times import ClockInstant, clock_ns

FILE_NAME: Final = "tallymark.toml"
_CONNECT_S: Final = 3.0  # for which one of the application's clients is waited for


def find_definitions(folder: Path) -> Path | None:
    """Return the nearest `tallymark.toml` in a folder or above it."""
    return next((one / FILE_NAME for one in (folder, *folder.parents) if (one / FILE_NAME).is_file()), None)


class Server:
    """The real server, empty, with your definitions and a test clock. Use it as `with Server() as server:`.

    The server runs in another process, and its data is deleted at the end. Servers that follow one another
    have the same addresses, so your application may keep its client. The variables `TALLYMARK_…` don't apply
    to the server.

    Args:
        definitions: a definitions file, of which the metrics, features and plans are applied. True: the
            nearest `tallymark.toml` in the current folder or above it, if any. False: none.
        start: the clock's first time: an aware datetime, RFC 3339 text, or a date for its start in UTC. None:
            the present.
        **settings: settings of the server, such as `close_after_days=3`.

    Attributes:
        client: a connected client, with the key `admin_key` if that is set.
        address: of the gateway, for further Python clients.
        url: of the HTTP API and the screens.

    Raises:
        InvalidRequestError: at the start: the definitions or a setting are invalid.
        UnavailableError: at the start: the server isn't installed.
    """

    client: Client
    address: str
    url: str

    def __init__(
        self,
        definitions: str | os.PathLike[str] | bool = True,
        *,
        start: ClockInstant | None = None,
        **settings: Any,
    ) -> None:
        if isinstance(definitions, bool):
            self._definitions = find_definitions(Path.cwd()) if definitions else None
        else:
            self._definitions = Path(definitions).absolute()
        self._start = "now" if start is None else rfc3339(clock_ns(start))
        self._settings = settings
        self._process: ServerProcess | None = None

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            hint = ": start it first, by `with Server() as server:`" * (name in Server.__annotations__)
            raise AttributeError(f"the server has no {name!r}{hint}")

    def __enter__(self) -> Self:
        if self._process is not None:
            raise InvalidRequestError("this server is already running: make another `Server`")
        process = take_process()
        answer = process.ask(
            {
                "type": "start",
                "definitions": self._definitions,
                "start": self._start,
                "settings": self._settings,
            }
        )
        if "error" in answer:
            return_process(process)
            raise InvalidRequestError(answer["error"])
        self._process, self.address, self.url = process, answer["address"], answer["url"]
        self.client = Client(self.address, key=self._settings.get("admin_key", ""), tls=False)
        try:
            self._wait_for_clients()  # a client from an earlier test still goes by that test's clock
            self.client.connect()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self._wait_for_clients()  # or their tracked events would go to the next test's server
        finally:
            self._stop()

    def _stop(self) -> None:
        process, self._process = self._process, None
        assert process is not None, "the server has started"
        try:
            self.client.close()
        finally:
            process.ask({"type": "stop"})
            sys.stderr.write(process.new_log())
            return_process(process)

    def now(self) -> dt.datetime:
        """Return the time of the test clock. Between moves it runs at the normal pace."""
        topology: Topology = self.client._wait(self.client._async._call(GetTopology(), Topology, None))
        return from_ns(topology.now_ns)

    def advance(
        self,
        *,
        months: int = 0,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        to: ClockInstant | None = None,
    ) -> dt.datetime:
        """Move the clock forward, and return its time once everything that was due has happened.

        The events that clients have tracked so far count at the earlier time. The arguments are those of
        `Client.advance_clock`.

        Raises:
            InvalidRequestError: the time lies in the past, or the call would block an `AsyncClient` of this
                server.
        """
        running = hosts.running_loop()
        if running is not None and any(one._loop is running for one in self._own_clients()):
            raise InvalidRequestError(
                "`advance` would block the event loop of an AsyncClient: use `await "
                "client.advance_clock(…)`, or "
                "`await asyncio.to_thread(server.advance, …)`"
            )
        self._wait_for_clients()
        return self.client.advance_clock(
            months=months, days=days, hours=hours, minutes=minutes, seconds=seconds, to=to
        )

    def _own_clients(self) -> list[AsyncClient]:
        """Return this process's open clients of the server."""
        ports = tuple(f":{host_and_port(one)[1]}" for one in (self.address, self.url))
        return [
            one
            for one in list(_clients)
            if not one._closed and any(address.rstrip("/").endswith(ports) for address in one._addresses)
        ]

    def _wait_for_clients(self) -> None:
        """Wait until this process's clients are connected, and have stored their tracked events.

        The server knows only connected ones.
        """
        for one in self._own_clients():
            loop = one._loop
            if loop is not None and loop.is_running() and loop is not hosts.running_loop():
                with contextlib.suppress(TallymarkError, TimeoutError, RuntimeError):
                    asyncio.run_coroutine_threadsafe(_catch_up(one), loop).result(2 * _CONNECT_S)


async def _catch_up(client: AsyncClient) -> None:
    await client._call(GetTopology(), Topology, _CONNECT_S)
    await client._store_tracked()
