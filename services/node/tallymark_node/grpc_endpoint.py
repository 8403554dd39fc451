"""A process's gRPC endpoint (the setting `grpc`): health checks, and on a gateway cluster administration.

The endpoint starts after the roles and reports whether they are ready. At shutdown it reports "not serving"
first, so that load balancers redirect requests in time.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING, Final

from tallymark_node.config import Settings
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_protocol.messages import ClusterStatus
from tallymark_runtime.auth.access import OPEN, Guard
from tallymark_runtime.monitoring.readiness import Readiness
from tallymark_runtime.system.tasks import stop_tasks

if TYPE_CHECKING:
    from tallymark_ingest.server import GatewayServer
    from tallymark_runtime.monitoring.grpc_health import HealthServer, Service

_POLL_S: Final = 0.25  # between two readiness checks


@contextlib.asynccontextmanager
async def grpc_served(
    settings: Settings, readiness: Readiness, gateway: GatewayServer | None = None, guard: Guard = OPEN
) -> AsyncIterator[str]:
    """Serve gRPC, if the setting is there; give the address, or "".

    Raises:
        InvalidRequestError: the setting is no address, or nobody can listen there.
    """
    if not settings.grpc:
        yield ""
        return
    # Late: a process without the setting needs none of it.
    from tallymark_runtime.monitoring.grpc_health import HealthServer

    handlers: Sequence[Service] = ()
    if gateway is not None:
        from tallymark_ingest.cluster.grpc_admin import ClusterService

        handlers = [ClusterService(gateway.cluster)]
    server = HealthServer(
        settings.grpc,
        handlers=handlers,
        context=guard.context,
        allows=lambda authorization: _check(guard, authorization),
        admission=guard.admission,
    )
    try:
        address = await server.start()
    except (OSError, ValueError) as error:
        # The error names the setting: the role listens at another address.
        raise InvalidRequestError(f"grpc = {settings.grpc!r}: can't listen there: {error}") from error
    task = asyncio.get_running_loop().create_task(_tell(server, readiness))
    try:
        yield address
    finally:
        await stop_tasks(task)
        await server.close()


def _check(guard: Guard, authorization: str) -> None:
    """Refuse a caller that may not administer the cluster by the protocol's calls either.

    Raises TallymarkError.
    """
    if guard.backup.refusal:
        raise UnavailableError(guard.backup.refusal)
    if guard.access is not None:
        caller = guard.access.identify(authorization.removeprefix("Bearer ").strip())
        guard.access.check(caller, ClusterStatus())


async def _tell(server: HealthServer, readiness: Readiness) -> None:
    while True:
        server.set_serving(not readiness.problems())
        await asyncio.sleep(_POLL_S)
