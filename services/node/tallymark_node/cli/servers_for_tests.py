"""`tallymark servers-for-tests`: runs empty servers with a test clock, one by one, for `tallymark.testing`.

Each line of standard input is a request in JSON, and gets a line of JSON on standard output. The SDK at the
other end may be of another release, so requests and answers only gain fields.

    {"type": "prepare"}                                     {}
    {"type": "start", "definitions", "start", "settings"}   {"address", "url"}, or {"error"}
    {"type": "stop"}                                        {}

The end of the input stops the server, deletes its data, and ends the process.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from tallymark_node.cli.definitions.commands import apply_at_start, read_file
from tallymark_protocol.errors import InvalidRequestError, TallymarkError

if TYPE_CHECKING:
    from tallymark_node.config import Settings

# Tests run beside each other on few cores, and their webhooks and senders have endpoints on loopback.
_DEFAULTS: Final = {"partition_count": 1, "poll_us": 0, "webhook_allow_private": True}
_FIXED: Final = (
    *("data_dir", "host", "port", "api_port", "advertise", "coordinator", "processes", "test_clock"),
    *("roles_port", "tls_cert", "tls_key", "tls_ca", "definitions"),
)


@click.command(name="servers-for-tests", hidden=True)
def servers_for_tests() -> None:
    """Run servers for `tallymark.testing`."""
    from tallymark_framing.system_calls import skip_syncs
    from tallymark_node import dev  # noqa: F401 - a missing package fails the request `prepare`
    from tallymark_runtime.disk import DiskError
    from tallymark_runtime.system import loops, process

    skip_syncs()
    process.tune()
    process.settle()
    # All servers get these sockets, so an application's client can outlast a test.
    with socket.create_server(("127.0.0.1", 0)) as gateway, socket.create_server(("127.0.0.1", 0)) as api:
        while request := _next_request():
            answer: dict[str, str] = {}
            if request["type"] == "start":
                try:
                    with tempfile.TemporaryDirectory(prefix="tallymark-test-") as folder:
                        loops.run(lambda _: _serve(request, folder, gateway, api))
                except (TallymarkError, click.ClickException) as error:
                    answer = {"error": error.message}
                except (OSError, DiskError) as error:
                    answer = {"error": f"the server can't start: {error}"}
            _answer(answer)


def _next_request() -> dict[str, Any]:
    """Return the next request; an empty one at the end of the input."""
    request: dict[str, Any] = json.loads(sys.stdin.buffer.readline() or b"{}")
    return request


def _answer(answer: dict[str, str]) -> None:
    try:
        os.write(sys.stdout.fileno(), json.dumps(answer).encode() + b"\n")
    except BrokenPipeError:  # the input has ended as well
        return


def _settings(request: dict[str, Any], folder: str) -> Settings:
    from tallymark_node.config import load

    given = request["settings"]
    if fixed := [name for name in _FIXED if name in given]:
        raise InvalidRequestError(
            f"a server for tests chooses {fixed[0]} itself: to set it, run `tallymark dev --test-clock`"
        )
    return load(None, {}, {**_DEFAULTS, **given, "data_dir": folder, "test_clock": request["start"]})


async def _serve(request: dict[str, Any], folder: str, gateway: socket.socket, api: socket.socket) -> None:
    """Run a server until the next request."""
    from tallymark import AsyncClient, internal
    from tallymark_node import dev
    from tallymark_node.protection import new_secret
    from tallymark_node.roles import open_coordinator
    from tallymark_node.served_partitions import wait_served
    from tallymark_runtime.network.listeners import inherited_address

    settings = _settings(request, folder)
    dev.check_replication(settings, 1)
    file = None if request["definitions"] is None else read_file(Path(request["definitions"]))
    listens = (inherited_address(os.dup(one.fileno())) for one in (gateway, api))  # the roles close these
    slot = dev.ProcessSlot(1, new_secret(), *listens)
    async with dev.roles_running(settings, slot, open_coordinator(settings), lambda _: None) as node:
        await wait_served(node.address)
        if file is not None:
            # The file's senders and webhooks have the addresses and the secrets of production.
            file.document = msgspec.structs.replace(file.document, senders={}, webhooks={})
            async with internal.without_amount_warnings(
                AsyncClient([node.address], key=settings.admin_key, tls=False)
            ) as client:
                await apply_at_start(client, file, lambda _: None)
        _answer({"address": node.address, "url": f"http://{node.api_address}"})
        await asyncio.to_thread(_next_request)
