"""`/v1/cluster`: the status of the stores and partitions."""

from __future__ import annotations

from tallymark import internal
from tallymark_api import limits
from tallymark_api.requests.route import ADMINISTERING, Answer, ApiContext, Call, Routes
from tallymark_documents.cluster import ClusterOut, cluster_out
from tallymark_protocol.messages import ClusterInfo, ClusterStatus

ROUTES = Routes()


@ROUTES.add("GET", "/v1/cluster", {200: ClusterOut}, ADMINISTERING)
async def show(context: ApiContext, _: Call) -> Answer:
    """Read the status of stores and partitions."""
    info: ClusterInfo = await internal.call(context.client, ClusterStatus(), ClusterInfo, limits.CALL_SECONDS)
    return Answer(200, cluster_out(info))
