"""Applies the definitions file of a deployment, for `tallymark serve`.

Hosts restart a server at any time. A file is therefore applied once: if CI raises a limit on Tuesday, a
restart of Monday's image on Wednesday keeps the raised limit.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from decimal import Decimal
from typing import Final

import msgspec

from tallymark import AsyncClient, internal
from tallymark_framing.identity import identity_of
from tallymark_node.cli.definitions.commands import apply_at_start
from tallymark_node.cli.definitions.entries import EntryError
from tallymark_node.cli.definitions.file import DefinitionsFile
from tallymark_node.cli.definitions.server import find_changes
from tallymark_node.cli.launcher import OWN_CALL_TIMEOUT_S
from tallymark_node.toml_parsing import parse_toml
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.coordinator import Coordinator

# The digest of the file that was last applied. It is in the coordinator, so that backups have it.
APPLIED_FILE: Final = b"applied_file"


async def apply_once(
    file: DefinitionsFile, gateway: str, coordinator: Coordinator, report: Callable[[str], None]
) -> None:
    """Apply a file to the server of this process, unless it is the file that a start has last applied."""
    content = msgspec.json.encode(parse_toml(file.text, Decimal), order="sorted")  # without comments
    digest = hashlib.sha256(content).digest()
    applied = await coordinator.get(APPLIED_FILE)
    # As a node, because the server may have no admin key.
    identity = identity_of(asyncio.get_running_loop())
    async with internal.node_client([gateway], identity, str, timeout=OWN_CALL_TIMEOUT_S) as client:
        if applied is None or applied.value != digest:
            # If the server dies midway, a rollback to the earlier file must apply that file again.
            await apply_at_start(client, file, report, lambda: coordinator.put(APPLIED_FILE, b""))
            await coordinator.put(APPLIED_FILE, digest)
        elif differences := await _differences(client, file):
            report(
                f"warning: the definitions have changed since {file.name} was applied, and stay as they are: "
                f"{differences}"
            )
        else:
            report(f"no changes: {file.name} is already applied")


async def _differences(client: AsyncClient, file: DefinitionsFile) -> str:
    """Return the file's entries that differ from the server's definitions; "" if there are none."""
    try:
        changes, _ = await find_changes(client, file.document)
    except (EntryError, TallymarkError) as error:  # a file that isn't applied mustn't stop the start
        return error.message
    differing = [change for change in changes if change.action in {"create", "update"}]
    return ", ".join(f"{change.section}.{change.key}" for change in differing)
