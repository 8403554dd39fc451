"""The gateway: splits chunks by partition, batches them, routes them to the leaders and returns receipts.

`serve` starts a gateway. `ingestion.gateway` is its pure core, and `server` its I/O shell. `calls` builds the
handlers of all other calls. They lie in one subpackage for each subject, or, where they combine several
subjects, in `definition_calls` and `history_calls`.
"""

from tallymark_ingest.config import GatewayConfig, ServerConfig
from tallymark_ingest.server import GatewayServer, serve

__all__ = ["GatewayConfig", "GatewayServer", "ServerConfig", "serve"]
