"""`tallymark serve`: the roles of `tallymark dev`, behind one public port that always requires keys (ADR 66).

The start has these steps. Only health checks are answered before the last step.

1. The public port opens.
2. The data folder is restored from `backup_url` if it is empty. Steps 3 to 5 then have a dry run on a copy,
   before the server takes the bucket.
3. The folder is checked, and marked as requiring keys.
4. The roles start on loopback, and recover.
5. The caller of `running` applies definitions.
6. The API takes the public port over.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from tallymark_framing.addresses import join_address
from tallymark_node import dev, processes, public_port
from tallymark_node.config import Settings
from tallymark_node.data_folder import enclosed_data_dirs, holds_store, store_folder
from tallymark_node.protection import HOW_TO_MAKE_A_KEY, Protection
from tallymark_node.roles import open_coordinator
from tallymark_node.served_partitions import wait_served
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.auth.access import KEYS, REQUIRED, KeyRecord, Required
from tallymark_runtime.cluster.clock_record import read_clock
from tallymark_runtime.cluster.records import decode_value
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.clock import RealClock

_log = logging.getLogger(__name__)

_LOOPBACK: Final = "127.0.0.1"
_EVERYWHERE: Final = "0.0.0.0"  # noqa: S104
# The image sets some of these settings for `run` and `dev`, so they can't be refused.
_OTHER_PORTS: Final = {"roles_port": 0, "telemetry": "", "grpc": "", "advertise": "", "advertise_inside": ""}
_NO_KEY: Final = (
    "`tallymark serve` answers only callers with a key, and the data in {} has no valid key: set the "
    "variable TALLYMARK_ADMIN_KEY. " + HOW_TO_MAKE_A_KEY
)
_NO_TEST_CLOCK: Final = "`tallymark serve` takes no test clock, because bills would follow that clock: "


class Production(NamedTuple):
    """A server that serves its public port."""

    url: str
    server: dev.Node | processes.Server


@contextlib.asynccontextmanager
async def running(settings: Settings, prepare: dev.Prepare | None = None) -> AsyncIterator[Production]:
    """Start the server; stop it at the end.

    Args:
        settings: `host` and `api_port` name the public port.
        prepare: runs before the API takes requests.

    Raises:
        TallymarkError, OSError, DiskError: why the server can't start.
    """
    _check_settings(settings)
    _check_enclosed_data(Path(settings.data_dir))
    host = settings.host if settings.host and settings.is_set("host") else _EVERYWHERE
    settings = msgspec.structs.replace(settings, **_OTHER_PORTS, host=_LOOPBACK, is_production=True)
    protection = Protection(settings, "")
    has_admin_key = bool(protection.admin_keys())
    if (
        not has_admin_key
        and not settings.backup_url
        and not (Path(settings.data_dir) / "coordinator").exists()
    ):
        raise InvalidRequestError(_NO_KEY.format(settings.data_dir))  # before a folder is created
    count = processes.process_count(settings)
    async with contextlib.AsyncExitStack() as stack:
        port = await stack.enter_async_context(
            public_port.opened(host, settings.api_port, protection.context)
        )
        close_folder = partial(_close_folder, settings, has_admin_key=has_admin_key)
        settings = msgspec.structs.replace(settings, port=_gateway_port(settings))
        server: dev.Node | processes.Server
        if count > 1:
            coordinator = open_coordinator(settings)
            try:
                await close_folder(coordinator)
            finally:
                await coordinator.close()
            server = await stack.enter_async_context(processes.running(settings, count, report, port.share()))
        else:
            server = await stack.enter_async_context(
                dev.running(settings, report, port.share(), dev.Steps(close_folder, prepare))
            )
        await wait_served(server.address)
        if prepare is not None:
            await prepare(server.address, server.coordinator, report)
        await port.leave()
        server.open_api()
        yield Production(
            f"{'https' if settings.tls_cert else 'http'}://{join_address(host, port.number)}", server
        )


def report(text: str) -> None:
    """Log a sentence that `tallymark dev` would print."""
    message = text.removeprefix("warning: ")
    _log.log(logging.INFO if message == text else logging.WARNING, "%s", message)


def _check_settings(settings: Settings) -> None:
    if settings.test_clock:
        raise InvalidRequestError(_NO_TEST_CLOCK + "remove the setting test_clock")
    if settings.coordinator != "embedded":
        raise InvalidRequestError(
            "`tallymark serve` is a single server: remove the setting coordinator, or start the roles of a "
            "cluster with `tallymark run`"
        )
    if unused := [name for name in _OTHER_PORTS if getattr(settings, name)]:
        _log.info(
            "this server has one public port, and doesn't use the settings %s (the image sets roles_port and "
            "telemetry for `tallymark run` and `tallymark dev`)",
            ", ".join(unused),
        )
    if settings.port and settings.is_set("port") and not settings.is_set("api_port"):
        _log.warning("the setting port is the gateway's port on loopback: PORT chooses the public port")


def _check_enclosed_data(data_dir: Path) -> None:
    """Warn of restored data inside the data folder, and refuse to begin an empty server around such data.

    A server with data of its own starts, because the restore may have been a rehearsal.
    """
    if not (enclosed := ", ".join(map(str, enclosed_data_dirs(data_dir)))):
        return
    advice = "set TALLYMARK_DATA_DIR to the folder that you want to serve"
    if not holds_store(store_folder(data_dir, 1)):
        raise InvalidRequestError(f"{data_dir} has no data of its own, but {enclosed} has data: {advice}")
    _log.warning(
        "serving the data in %s, not the data in %s: after a restore, %s", data_dir, enclosed, advice
    )


def _gateway_port(settings: Settings) -> int:
    """Return the port at which commands on this machine look for a gateway, or 0 if it isn't wanted."""
    is_wanted = settings.api_port or settings.is_set("port")
    is_public = settings.port == settings.api_port
    return settings.port if is_wanted and not is_public else 0


async def _close_folder(settings: Settings, coordinator: Coordinator, *, has_admin_key: bool) -> None:
    """Record that keys are required, so that `tallymark dev` and restored backups require them too.

    Raises InvalidRequestError for data that has a test clock, or that nobody could use.
    """
    if await read_clock(coordinator) is not None:
        raise InvalidRequestError(
            f"{_NO_TEST_CLOCK}the data in {settings.data_dir} has one. Choose a new folder, or serve "
            "this folder with `tallymark dev`"
        )
    now_ns = RealClock().now_ns()
    stored = [decode_value(KeyRecord, item) for item in (await coordinator.range(KEYS)).items]
    keys = [key for key in stored if key.is_valid(now_ns)]
    if not has_admin_key and not keys:
        raise InvalidRequestError(_NO_KEY.format(settings.data_dir))
    if not has_admin_key and not any(key.administers(now_ns) for key in keys):
        _log.warning("no valid key may create or revoke keys: set TALLYMARK_ADMIN_KEY")
    switch = await coordinator.get(REQUIRED)
    if switch is None or not decode_value(Required, switch).required:
        await coordinator.put(REQUIRED, msgspec.msgpack.encode(Required(True)))
        if keys:
            _log.warning(
                "this data was served without requiring keys, so revoke any key that you don't know: %s",
                ", ".join(key.name for key in keys),
            )
