"""Aliases for the module paths of earlier releases, so that existing imports keep working."""

from __future__ import annotations

import sys
from operator import attrgetter
from typing import Final

_PRESENT: Final = {
    "accounts": "cluster.accounts",
    "alerts": "reading.alerts",
    "backfilling": "history.calls",
    "blocking_alerts": "blocking",
    "blocking_corrections": "blocking",
    "blocking_keys": "blocking",
    "blocking_senders": "blocking",
    "correcting": "history.calls",
    "corrections": "history.corrections",
    "entitlements": "answers.entitlements",
    "explanations": "history.explanations",
    "failures": "answers.failures",
    "features": "cluster.features",
    "keys": "cluster.keys",
    "limiting": "limits.calls",
    "load_repeats": "cluster.load_repeats",
    "loads": "cluster.loads",
    "metrics": "cluster.metrics",
    "querying": "reading.queries",
    "receipt": "answers.receipt",
    "reservations": "limits.reservations",
    "results": "answers.results",
    "senders": "cluster.senders",
    "statements": "history.statements",
    "webhooks": "cluster.webhooks",
    "answers.books": "answers.feature_usage",
    "blocking.deriving": "blocking.wrappers",
    "blocking.parts": "blocking.namespaces",
    "cluster.changing": "cluster.conditional_updates",
    "connections.calling": "connections.calls",
    "events.ingesting": "events.calls",
    "events.newcomers": "events.new_accounts",
    "history.correcting": "history.calls",
    "limits.limiting": "limits.calls",
    "reading.querying": "reading.queries",
}

# Names that lay in another module than their present neighbours: by module and name the present name in
# `tallymark`.
_NAMES: Final = {
    ("backfilling", "backfill"): "AsyncClient.backfill",
    ("blocking_corrections", "CorrectionCalls"): "Client",
    ("loads", "BlockingLoads"): "BlockingLoads",
    ("receipt", "Part"): "answers.receipt.ChunkPositions",
    ("blocking.parts", "Part"): "blocking.wrappers.Namespace",
    ("connections.account_numbers", "NameBook"): "connections.account_numbers.NameCache",
}


def keep() -> None:
    """Have the former paths lead to the present modules, which `import tallymark` has loaded."""
    package = sys.modules["tallymark"]
    for former, present in _PRESENT.items():
        module = sys.modules[f"tallymark.{present}"]
        sys.modules[f"tallymark.{former}"] = module
        parent, _, name = f"tallymark.{former}".rpartition(".")
        setattr(sys.modules[parent], name, module)
    for (former, name), present in _NAMES.items():
        setattr(sys.modules[f"tallymark.{former}"], name, attrgetter(present)(package))
