"""The paths that modules had in earlier releases. Programs may go on importing modules by them."""

from __future__ import annotations

import sys
from operator import attrgetter
from typing import Final

_PRESENT: Final = {
    "accounts": "cluster.accounts",
    "alerts": "reading.alerts",
    "backfilling": "history.correcting",
    "blocking_alerts": "blocking",
    "blocking_corrections": "blocking",
    "blocking_keys": "blocking",
    "blocking_senders": "blocking",
    "correcting": "history.correcting",
    "corrections": "history.corrections",
    "entitlements": "answers.entitlements",
    "explanations": "history.explanations",
    "failures": "answers.failures",
    "features": "cluster.features",
    "keys": "cluster.keys",
    "limiting": "limits.limiting",
    "load_repeats": "cluster.load_repeats",
    "loads": "cluster.loads",
    "metrics": "cluster.metrics",
    "querying": "reading.querying",
    "receipt": "answers.receipt",
    "reservations": "limits.reservations",
    "results": "answers.results",
    "senders": "cluster.senders",
    "statements": "history.statements",
    "webhooks": "cluster.webhooks",
}

# Names that lay in another module than their present neighbours: by module and name the present name in `tallymark`.
_NAMES: Final = {
    ("backfilling", "backfill"): "AsyncClient.backfill",
    ("blocking_corrections", "CorrectionCalls"): "Client",
    ("loads", "BlockingLoads"): "BlockingLoads",
}


def keep() -> None:
    """Have the former paths lead to the present modules, which `import tallymark` has loaded."""
    package = sys.modules["tallymark"]
    for former, present in _PRESENT.items():
        module = sys.modules[f"tallymark.{present}"]
        sys.modules[f"tallymark.{former}"] = module
        setattr(package, former, module)
    for (former, name), present in _NAMES.items():
        setattr(sys.modules[f"tallymark.{former}"], name, attrgetter(present)(package))
