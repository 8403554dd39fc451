"""`/v1/cluster`: the status of the stores and partitions."""

from __future__ import annotations

from tallymark import internal
from tallymark_api import limits
from tallymark_api.requests.route import ADMINISTERING, Answer, ApiContext, Call, Route
from tallymark_documents.cluster import ClusterOut, cluster_out
from tallymark_protocol.messages import ClusterInfo, ClusterStatus


async def show(context: ApiContext, _: Call) -> Answer:
    """Return the state of the cluster."""
    info: ClusterInfo = await internal.call(context.client, ClusterStatus(), ClusterInfo, limits.CALL_SECONDS)
    return Answer(200, cluster_out(info))


ROUTES = [
    Route(
        "GET",
        "/v1/cluster",
        "Read the status of stores and partitions",
        show,
        {200: ClusterOut},
        ADMINISTERING,
    )
]
