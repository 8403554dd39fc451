"""Reads a sender's metrics from the coordinator, and detects changes that require pausing the sender."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from tallymark_alerts.senders.records import Sender
from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.definitions.senders import ledger_code, reported_metric
from tallymark_protocol.model import AggType, MetricSchema
from tallymark_runtime.cluster.records import (
    Load,
    decimals_of,
    decode_value,
    load_key,
    metric_key,
    metric_of,
    read_cluster,
    units_key,
)
from tallymark_runtime.coordinator import Coordinator, Get

DELETED: Final = (
    "its metric was deleted: delete the sender, and create another one for the metric that has the usage now"
)
LEDGER_DELETED: Final = (
    "its report log was deleted, so what it reported is unknown: delete the sender, and create it again with "
    "a start from which "
    "nothing was reported yet"
)
RESTORED: Final = (
    "the cluster was restored from a backup, and doesn't know what was reported after it: "
    "resume the sender with a start"
)


RAW_DAYS_MIN: Final = limits.SENDER_AGE_DAYS_MAX + 2


class Corrections(NamedTuple):
    """What may have moved usage from one hour to another, below an equal sum."""

    # of the metric's record, which each load that is applied or reverted changes; 0: it is as it was created
    revision: int = 0
    voids: str = ""  # the code of the metric that has the copies of voided events; "": there are none
    steps: int = 0  # grows with each correction and revert


async def corrections_of(coordinator: Coordinator, code: str) -> Corrections:
    """Return what may have moved a metric's usage."""
    read = await coordinator.txn([], [Get(metric_key(code)), Get(load_key(code, ""))])
    metrics, loads = read.results
    if not metrics or metric_of(metrics[0]).version == 1:
        return Corrections()
    voids = decode_value(Load, loads[0]) if loads else None
    is_own = voids is not None and voids.metric_uid == metric_of(metrics[0]).uid
    return Corrections(metrics[0].mod_revision, voids.code if voids is not None and is_own else "")


async def read_metric(coordinator: Coordinator, code: str) -> MetricRecord | None:
    """Return a metric with the decimals of its units; None where there is none.

    A metric's adjustments are a sum in its units.
    """
    if code != reported_metric(code):
        return _as_adjustments(await _read_metric(coordinator, reported_metric(code)), code)
    return await _read_metric(coordinator, code)


def _as_adjustments(metric: MetricRecord | None, code: str) -> MetricRecord | None:
    if metric is None:
        return None
    own = metric.schema
    decimals = own.total_decimals or (own.decimals if own.aggregation.has_units else None)
    schema = MetricSchema(
        code=code,
        agg_type=AggType.SUM,
        period_type=own.period_type,
        time_zone=own.time_zone,
        decimals=decimals,
    )
    return msgspec.structs.replace(metric, schema=schema)


async def _read_metric(coordinator: Coordinator, code: str) -> MetricRecord | None:
    read = await coordinator.txn([], [Get(metric_key(code)), Get(units_key(code))])
    metrics, units = read.results
    if not metrics:
        return None
    record = metric_of(metrics[0])
    decimals = decimals_of(metrics[0], units[0] if units else None)
    return msgspec.structs.replace(record, schema=msgspec.structs.replace(record.schema, decimals=decimals))


async def metric_and_problem(
    coordinator: Coordinator, sender_id: str, sender: Sender
) -> tuple[MetricRecord | None, str]:
    """Return a sender's metric, and why the sender must be paused; "" if it may go on.

    Without its metric or its report log it never may. A metric that is deleted and created again has no
    usage, and a new report log no reports: either one would have the sender report wrong amounts.
    """
    metric = await read_metric(coordinator, sender.metric_code)
    ledger = await read_metric(coordinator, ledger_code(sender_id))
    if metric is None or metric.uid != sender.metric_uid:
        return None, DELETED
    if ledger is None or ledger.uid != sender.ledger_uid:
        return None, LEDGER_DELETED
    if (await read_cluster(coordinator)).cluster_id != sender.cluster_id:
        return metric, RESTORED
    if metric.schema.places != sender.decimals:
        places = metric.schema.places or 0
        return (
            metric,
            (
                f"its metric was changed to {places} decimals: resume the sender to report values with these "
                "decimals"
            ),
        )
    return metric, retention_problem(metric)


def retention_problem(metric: MetricRecord) -> str:
    """Return why a metric's events aren't kept for long enough; "" if they are."""
    days = metric.schema.retain_raw_days
    if days is None or days >= RAW_DAYS_MIN:
        return ""
    return (
        f"metric {metric.schema.code!r} keeps its events for {days} days: late usage is found hour by hour, "
        "which needs the events of "
        f"{RAW_DAYS_MIN} days"
    )
