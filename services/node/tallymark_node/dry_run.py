"""What the dry run of a start leaves out (ADR 84): ports that others know, and places outside its copy."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

import msgspec

from tallymark_framing.addresses import join_address
from tallymark_node.config import Settings
from tallymark_node.data_folder import outbox_folder
from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.network.listeners import listen


def settings_in(folder: Path, settings: Settings) -> Settings:
    """Return the settings of a dry run that may write to a folder."""
    return msgspec.structs.replace(
        settings,
        host="127.0.0.1",
        roles_port=0,
        telemetry="",
        grpc="",
        advertise="",
        advertise_inside="",
        archive_url="",
        erasure_list="",
        api_outbox=str(outbox_folder(folder)),
        poll_us=0,
    )


async def check_places(settings: Settings) -> None:
    """Try the ports and the folder that would refuse a start, but not its dry run.

    Raises:
        InvalidRequestError: the server couldn't use one of them.
    """
    places = [("telemetry", settings.telemetry), ("grpc", settings.grpc), ("api_outbox", settings.api_outbox)]
    if settings.roles_port:
        places += [("roles_port", join_address(settings.host, settings.roles_port + one)) for one in (0, 1)]
    for name, place in places:
        try:
            if place and name == "api_outbox":
                await asyncio.to_thread(_write_to, Path(place))
            elif place:
                (await listen(place))[0].close()
        except (OSError, ValueError) as error:
            raise InvalidRequestError(f"{name} = {getattr(settings, name)!r}: {error}") from error


def _write_to(folder: Path) -> None:
    folder.mkdir(0o700, parents=True, exist_ok=True)
    tempfile.TemporaryFile(dir=folder).close()
