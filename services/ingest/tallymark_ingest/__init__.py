"""The ingest gateway: splits chunks by partition, coalesces small requests, routes to leaders, returns receipts.

`serve` starts one. `gateway` is its pure core, `split` the core's face, `metrics_admin` the metric calls.
"""

from tallymark_ingest.config import GatewayConfig, ServerConfig
from tallymark_ingest.server import GatewayServer, serve

__all__ = ["GatewayConfig", "GatewayServer", "ServerConfig", "serve"]
