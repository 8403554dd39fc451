"""Finds the changes that a server would refuse because of its other definitions, before any change is made.

Pure. The server stays the judge. These checks only keep `apply` from stopping halfway, and call the server's
own functions where they are pure.
"""

from __future__ import annotations

from collections.abc import Iterable

from tallymark import Feature, MetricSchema, Plan
from tallymark_alerts.webhooks.addresses import check_url
from tallymark_ingest.definitions.metric_sources import check_count, check_counted, check_counting
from tallymark_node.cli.definitions.absent import source_of
from tallymark_node.cli.definitions.entries import Definitions, EntryError, KeyPath, Present, SenderEntry
from tallymark_node.cli.definitions.file import at, lookup
from tallymark_protocol.definitions.features import FeatureRecord, overage_metric
from tallymark_protocol.definitions.metrics import check_update
from tallymark_protocol.definitions.plans import check_fits
from tallymark_protocol.definitions.senders import reported_metric
from tallymark_protocol.periods.zones import transitions


def check_metric(new: MetricSchema, present: Present, final: Definitions) -> None:
    """Check a new or changed metric. `final` is what the server will have. Raises EntryError."""
    path = ("metrics", new.code)
    with at(*path):
        if source := source_of(final, new.code):
            check_counting(new, lookup(final.metrics, source, "metric", (*path, "source")))
            check_count(source, sum(source_of(final, code) == source for code in final.metrics) - 1)
        if (old := present.metrics.get(new.code)) is None:
            return
        check_update(old, new)
        check_counted(
            old, new, [one for one in final.metrics.values() if source_of(final, one.code) == new.code]
        )
    if old.decimals != new.decimals or (source and old.source != new.source):
        for feature in present.features.values():
            if new.code in drawn_by(feature):
                raise EntryError(
                    path,
                    "its decimals and its source can't change while it draws on the feature "
                    f"{feature.code!r}",
                )


def drawn_by(feature: Feature) -> set[str]:
    """Return the metrics that draw on a feature. No other feature can have them."""
    return {draw.metric for draw in feature.draws}


def check_feature(new: Feature, present: Present, final: Definitions) -> None:
    """Check a new or changed feature. Raises EntryError."""
    old, path = present.features.get(new.code, new), ("features", new.code)
    if old.time_zone != new.time_zone:
        raise EntryError(path, f"time_zone of a feature can't change: {old.time_zone} to {new.time_zone}")
    for metric in sorted(drawn_by(new)):
        if source_of(final, metric):
            raise EntryError(
                (*path, "draws"), f"the metric {metric!r} is derived, and can't draw on a feature"
            )
    for other in final.features.values():
        if other.code != new.code:
            _check_apart(drawn_by(new), drawn_by(other), (*path, "draws"), f"the feature {other.code!r}")


def check_plan(new: Plan, present: Present, final: Definitions) -> None:
    """Check a new or changed plan. Raises EntryError."""
    old, path = present.plans.get(new.code, new), ("plans", new.code)
    if (old.kind, old.group) != (new.kind, new.group):
        raise EntryError(path, "the kind and the group of a plan can't change: create another plan")
    for code, allowance in new.features.items():
        feature = final.features[code]
        has_draws = feature.draws or present.features.get(code, feature).draws
        record = FeatureRecord(
            0, 1, feature, [], transitions(feature.time_zone), tracking_uids=(0, 0) if has_draws else None
        )
        with at(*path, "features", code):
            check_fits(allowance, record)
    for other in final.plans.values():
        if other.code == new.code:
            continue
        if new.default and other.default:
            raise EntryError(
                (*path, "default"), f"{other.code!r} is the default plan, too: only one plan can be"
            )
        _check_apart(
            new.stripe_prices, other.stripe_prices, (*path, "stripe_prices"), f"the plan {other.code!r}"
        )


def _check_apart(own: Iterable[str], others: Iterable[str], path: KeyPath, holder: str) -> None:
    if shared := sorted(set(own).intersection(others)):
        raise EntryError(path, f"{shared[0]!r} belongs to {holder}, too: define that without it")


def check_sender(label: str, new: SenderEntry, final: Definitions) -> None:
    """Check a new sender. Raises EntryError."""
    path, (kind, url, *_) = ("senders", label), new.target
    if kind == "stripe" and new.secret_env is None:
        raise EntryError(
            path, "a sender to Stripe needs secret_env, the variable that holds Stripe's secret key"
        )
    if kind != "stripe" and not new.url:
        raise EntryError(path, f"a sender of the kind {kind} needs a url")
    check_address(url, path)
    code = reported_metric(new.metric)
    if code not in [overage_metric(one.code) for one in final.features.values() if one.draws]:
        schema = lookup(final.metrics, code, "metric", (*path, "metric"))
        if not schema.aggregation.adds_up and schema.time_unit is None:
            raise EntryError((*path, "metric"), "only count, sum and time_sum metrics are reported")


def check_address(url: str, path: KeyPath) -> None:
    """Check the URL of a sender or a webhook.

    Only the server knows whether it allows private addresses. Raises EntryError.
    """
    with at(*path, "url"):
        check_url(url, allow_private=True)
