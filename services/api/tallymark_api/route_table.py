"""The list of all routes. A new module in `routes` adds its `ROUTES` here."""

from __future__ import annotations

from typing import Final

from tallymark_api.compat.lago import events as lago_events
from tallymark_api.compat.lago import metrics as lago_metrics
from tallymark_api.compat.lago import usage as lago_usage
from tallymark_api.compat.openmeter import events as openmeter_events
from tallymark_api.compat.openmeter import meters, queries, subjects
from tallymark_api.requests.route import Route
from tallymark_api.routes.admin import clock, cluster, keys, operations
from tallymark_api.routes.alerting import alerts, latest, webhooks
from tallymark_api.routes.allowances import (
    caps,
    customer_view,
    customers,
    entitlements,
    feature_usage,
    features,
    grants,
    model_calls,
    plans,
    recharges,
    shares,
    spend,
    subscriptions,
    takeovers,
    takes,
)
from tallymark_api.routes.billing import (
    balances,
    bill_totals,
    bills,
    corrections,
    exports,
    revenue,
    roll_forward,
    senders,
    stripe,
    voids,
)
from tallymark_api.routes.metering import (
    accounts,
    changes,
    erasures,
    event_lists,
    events,
    files,
    joins,
    levels,
    loads,
    metrics,
    usage,
)
from tallymark_api.routes.otlp import endpoints as otlp_routes

ROUTES: Final[list[Route]] = [
    *events.ROUTES,
    *levels.ROUTES,
    *files.ROUTES,
    *usage.ROUTES,
    *changes.ROUTES,
    *bills.ROUTES,
    *bill_totals.ROUTES,
    *balances.ROUTES,
    *roll_forward.ROUTES,
    *exports.ROUTES,
    *customers.ROUTES,
    *event_lists.ROUTES,
    *alerts.ROUTES,
    *latest.ROUTES,
    *metrics.ROUTES,
    *accounts.ROUTES,
    *erasures.ROUTES,
    *loads.ROUTES,
    *voids.ROUTES,
    *corrections.ROUTES,
    *joins.ROUTES,
    *operations.ROUTES,
    *features.ROUTES,
    *plans.ROUTES,
    *subscriptions.ROUTES,
    *caps.ROUTES,
    *grants.ROUTES,
    *recharges.ROUTES,
    *entitlements.ROUTES,
    *customer_view.ROUTES,
    *feature_usage.ROUTES,
    *spend.ROUTES,
    *takes.ROUTES,
    *takeovers.ROUTES,
    *shares.ROUTES,
    *model_calls.ROUTES,
    *webhooks.ROUTES,
    *senders.ROUTES,
    *stripe.ROUTES,
    *revenue.ROUTES,
    *keys.ROUTES,
    *cluster.ROUTES,
    *clock.ROUTES,
]
OTHER_ROUTES: Final = [  # of other products, whose clients know them
    *openmeter_events.ROUTES,
    *meters.ROUTES,
    *queries.ROUTES,
    *subjects.ROUTES,
    *lago_events.ROUTES,
    *lago_metrics.ROUTES,
    *lago_usage.ROUTES,
    *otlp_routes.ROUTES,
    stripe.WEBHOOK,
]
