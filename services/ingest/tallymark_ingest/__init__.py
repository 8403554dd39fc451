"""The ingest gateway: splits chunks by partition, batches small requests, routes them to the leaders and returns receipts.

`serve` starts a gateway. `gateway` is its pure core, `split` wraps the native splitter, and `metrics_admin`
handles the metric calls.
"""

from tallymark_ingest.config import GatewayConfig, ServerConfig
from tallymark_ingest.server import GatewayServer, serve

__all__ = ["GatewayConfig", "GatewayServer", "ServerConfig", "serve"]
