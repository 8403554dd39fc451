"""The blocking client, which runs an `AsyncClient` on a background thread."""

from tallymark.blocking.alerts import BlockingAlerts, BlockingAlertSubscription
from tallymark.blocking.client import Client
from tallymark.blocking.namespaces import (
    Accounts,
    BlockingKeys,
    BlockingLoads,
    Features,
    Metrics,
    Senders,
    Stripe,
    Webhooks,
)

__all__ = [
    "Accounts",
    "BlockingAlertSubscription",
    "BlockingAlerts",
    "BlockingKeys",
    "BlockingLoads",
    "Client",
    "Features",
    "Metrics",
    "Senders",
    "Stripe",
    "Webhooks",
]
