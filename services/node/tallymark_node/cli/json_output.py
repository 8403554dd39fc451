"""The command's JSON for everything that the HTTP API also returns: the API's document, with legacy fields.

A new field of a document in `tallymark_documents` reaches the command without an edit here. The legacy fields
are those that the command has released and that the API's document lacks or writes differently: scaled
integers in place of text in units, null in place of "", enum names in capitals. Scripts read them, so a
legacy field wins over the document's field of the same name. Add no further ones.

A document without legacy fields, such as a bill, goes straight to `output.document`. Commands import this
module late, because it loads the SDK.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Final

import msgspec

import tallymark
from tallymark.cluster.erasures import Erasure
from tallymark.cluster.keys import Keys
from tallymark_documents import accounts, alerts, corrections, entitlements, totals
from tallymark_documents.adjustments import AdjustmentOut, adjustment_document
from tallymark_documents.cluster import cluster_out
from tallymark_documents.events import event_out
from tallymark_documents.features import feature_document
from tallymark_documents.fields.conversion import convert
from tallymark_documents.fields.kinds import interval
from tallymark_documents.keys import KeyOut, KeysOut
from tallymark_documents.loads import load_out
from tallymark_documents.metrics import document_of
from tallymark_documents.senders import BacklogOut, SenderOut
from tallymark_documents.usage import NamedAccount, Usage
from tallymark_documents.values import shown_group, shown_instant
from tallymark_node.cli.common import Units
from tallymark_node.cli.text.amounts import InUnit, Measure, Measures, decimals_of
from tallymark_node.output import exact, plain, total, total_decimals
from tallymark_protocol.arithmetic.aggregations import Aggregation
from tallymark_protocol.messages import ClusterInfo

type Json = dict[str, Any]


def of(result: object) -> object:
    """Return the JSON of an object of the SDK, if its conversion needs no further arguments.

    Lists and iterators are converted item by item. Any other value is a document already, and is unchanged.
    """
    if convert := _CONVERTERS.get(type(result)):
        return convert(result)
    return [*map(of, result)] if isinstance(result, list | Iterator) else result


def extended(document: msgspec.Struct | Json, /, **legacy: Any) -> Json:
    """Return a document with legacy fields.

    Objects are merged by key, and lists item by item, so a nested document needs only its own legacy fields.
    """
    merged: Json = _merged(msgspec.to_builtins(document), legacy)
    return merged


def _merged(value: Any, legacy: Any) -> Any:
    if isinstance(value, dict) and isinstance(legacy, dict):
        return value | {key: _merged(value.get(key), item) for key, item in legacy.items()}
    if isinstance(value, list) and isinstance(legacy, list):
        return [_merged(*pair) for pair in zip(value, legacy, strict=True)]
    return legacy


def _time(moment: dt.datetime | None, utc: str = "Z") -> str | None:
    """Return an instant with six decimals or none. The API's documents drop trailing zeros."""
    return None if moment is None else moment.isoformat().replace("+00:00", utc)


def _text(number: int | Decimal | str | None) -> str | None:
    """Return a number as text, with an exponent below 10^-6. The API's documents have no exponents."""
    return None if number is None else str(Decimal(number))


def metric(schema: tallymark.MetricSchema) -> Json:
    """Return a metric."""
    is_over_time = schema.aggregation.is_over_time
    return extended(
        document_of(schema),
        agg_type=schema.agg_type.name,
        filters=[{"key": item.key, "values": list(item.values)} for item in schema.filters],
        thresholds=[exact(value=item.value) for item in schema.thresholds],
        period_type=schema.period_type.name,
        unique_type=schema.unique_type.name,
        source=msgspec.to_builtins(schema.source),
        **{name: getattr(schema, name) for name in ("time_unit", "ends_with_period") if is_over_time},
        **({"scaled": schema.scaled} if schema.scaled else {}),
    )


def feature(found: tallymark.Feature) -> Json:
    """Return a feature. All fields of the SDK's type are legacy fields, so no amount is in units."""
    return extended(feature_document(found, None), **msgspec.to_builtins(found))


def event(found: tallymark.StoredEvent, units: Units, *, is_voided: bool = False, copy_of: str = "") -> Json:
    """Return a stored event."""
    decimals = {found.metric_code: units.of(found.metric_code)}
    return extended(event_out(found, decimals, is_voided=is_voided, copy_of=copy_of), **_event(found, units))


def _event(found: tallymark.StoredEvent, units: Units) -> Json:
    return {
        **exact(account_id=found.account_id, value=plain(found.value, units.of(found.metric_code))),
        **exact(id=found.id if isinstance(found.id, str | int | None) else found.id_text),
        "operation": found.operation_type.name,
        "partition": found.partition,
        "offset": found.offset,
    }


def alert(found: tallymark.Alert, units: Units) -> Json:
    """Return an alert."""
    decimals = units.of(found.metric_code)
    amounts = {"used": found.used, "included": found.included, "left": found.left}
    of_feature = {name: amount and plain(amount, decimals) for name, amount in amounts.items()}
    return extended(
        alerts.alert_out(found, {found.metric_code: decimals}),
        **exact(
            account_id=found.account_id,
            threshold_value=plain(found.threshold_value, decimals),
            value_at_cross=plain(found.value_at_cross, decimals),
            first_multiple=found.first_multiple,
            last_multiple=found.last_multiple,
            **({} if found.feature is None else of_feature),
        ),
        triggered_at=_time(found.triggered_at),
        partition=found.partition,
        position=found.position,
        event_offset=found.event_offset,
    )


def webhook(found: tallymark.Webhook) -> Json:
    """Return a webhook."""
    return extended(
        convert(alerts.WebhookOut, found),
        account_ids=found.account_ids,
        account_ids_text=[str(account) for account in found.account_ids],
        metric_codes=found.metric_codes,
        created_at=_time(found.created_at),
        **{name: getattr(found, name) or None for name in ("paused", "last_error", "owner")},
    )


def dead_letter(found: tallymark.DeadLetter, units: Units) -> Json:
    """Return a dead letter."""
    code = found.alert.metric_code
    return extended(
        alerts.dead_letter_out(found, {code: units.of(code)}),
        alert=alert(found.alert, units),
        first_at=_time(found.first_at),
        last_at=_time(found.last_at),
    )


def usage(found: tallymark.Usage, account: str, schema: tallymark.MetricSchema, decimals: int) -> Json:
    """Return an account's total."""
    return extended(
        totals.usage_document(found, schema.code, account),
        **_statistics(schema.aggregation, found.value, decimals),
    )


def usage_rows(account: str, schema: tallymark.MetricSchema, rows: list[Json], **legacy: Any) -> Json:
    """Return an account's usage by group or by time bucket."""
    return extended(Usage(metric=schema.code, account=account), rows=rows, **legacy)


def group_row(row: Any, keys: Sequence[str], aggregation: Aggregation, decimals: int) -> Json:
    """Return the row of a breakdown by the dimensions `keys`."""
    group = {key: shown_group(row.group[key]) for key in keys}
    return extended(totals.usage_row(row.value, group=group), **_statistics(aggregation, row.value, decimals))


def bucket_row(
    bounds: tallymark.Period, value: tallymark.Totals, aggregation: Aggregation, decimals: int
) -> Json:
    """Return the row of a series."""
    period = interval(bounds)
    legacy = msgspec.structs.asdict(period) | _statistics(aggregation, value, decimals)
    return extended(totals.usage_row(value, period=period), **legacy)


def account_row(row: Any, aggregation: Aggregation, decimals: int) -> Json:
    """Return the row of a ranking."""
    legacy = exact(account_id=row.account_id) | _statistics(aggregation, row.value, decimals)
    return extended(totals.usage_row(row.value, account=row.account), **legacy)


def _statistics(aggregation: Aggregation, value: tallymark.Totals, decimals: int) -> Json:
    if aggregation.counts_distinct:
        return exact(total=value.unique or 0)
    of_total = total_decimals(aggregation, decimals)
    found = exact(total=plain(total(aggregation, value), of_total), sum=plain(value.sum, decimals))
    if value.held is not None:
        return found | exact(
            amount=plain(value.held.amount, decimals), average=plain(value.held.average, of_total)
        )
    extremes = {name: plain(getattr(value, name), decimals) for name in ("min", "max", "last_value")}
    return found | exact(**extremes)


def entitlement(account: int | str, code: str, found: tallymark.Entitlement, measure: Measure) -> Json:
    """Return an account's entitlement to the feature `code`."""
    unit = measure.name if isinstance(measure, InUnit) else None
    amounts = ("left", "used", "held", "overage", "total_used", "amount", "max_overage", "rolled_over")
    estimate = found.estimate
    return extended(
        entitlements.entitlement_document(str(account), code, found, decimals_of(measure), unit),
        **_scaled(found, *amounts),
        estimate=estimate and {"per_day": estimate.per_day, **_scaled(estimate, "month_total")},
    )


def month(found: tallymark.FeatureUsage, measure: Measure) -> Json:
    """Return an account's usage of a feature in a billing month."""
    document = convert(entitlements.MonthDocument, found, decimals_of(measure))
    return extended(document, **_scaled(found, "used", "included", "over"))


def refusals(found: tallymark.Refusals | None, measure: Measure) -> Json:
    """Return an object with the field `refusals`, or an empty object if nothing was refused."""
    if found is None or not found.count:
        return {}
    last = [_scaled(one, "amount", "left", "over", "cap_left") for one in found.last]
    return {
        "refusals": extended(convert(entitlements.RefusalDocuments, found, decimals_of(measure)), last=last)
    }


def _scaled(found: object, *names: str) -> Json:
    """Return the named amounts as scaled integers, each also as text."""
    return exact(**{name: getattr(found, name) for name in names})


def take(found: tallymark.Taken, measure: Measure) -> Json:
    """Return the outcome of a take."""
    decimals = decimals_of(measure) or 0
    return extended(
        entitlements.take_answer(found, decimals),
        **exact(left=plain(found.left, decimals), cap_left=plain(found.cap_left, decimals)),
        retry_at=shown_instant(found.retry_at),
    )


def named_account(found: tallymark.NamedAccount) -> Json:
    """Return an account's name and number."""
    return extended(NamedAccount(found.account, str(found.account_id)), **exact(account_id=found.account_id))


def erasure(found: Erasure) -> Json:
    """Return an erasure."""
    document = accounts.erasure_document(found)
    times = {"requested": document.requested_at, "finished": document.finished_at}
    return extended(document, **exact(account_id=found.account_id), **times)


def join(found: tallymark.Join, measures: Measures) -> Json:
    """Return a join."""
    moved = found.credits
    decimals = {code: decimals_of(measures.get(code)) or 0 for code in moved or ()}
    return extended(
        accounts.join_out(found, decimals),
        **exact(account_id=found.account_id, into_id=found.into_id),
        credits=moved and {code: plain(amount, decimals[code]) for code, amount in moved.items()},
    )


def voided(found: tallymark.Voided, schema: tallymark.MetricSchema) -> Json:
    """Return the outcome of voiding or amending one event."""
    legacy = _event(found.event, Units([schema], scaled=False))
    return extended(corrections.voided_out(found, schema), event=legacy)


def effect(found: tallymark.CorrectionEffect, units: Units, of_totals: Mapping[str, int]) -> Json:
    """Return what a correction changes. `of_totals` has the decimals of each metric's totals."""
    code = found.terms.metric_code
    return extended(
        corrections.effect_out(found, {code: units.of(code)}, of_totals),
        name=found.terms.name or None,
        changes=[exact(account_id=change.account_id) for change in found.changes],
        examples=[_event(one, units) for one in found.examples],
        firsts=[_event(one, units) for one in found.firsts],
        uncorrected=found.uncorrected,
    )


def adjustment(found: tallymark.Adjustment, of_totals: Mapping[str, int]) -> Json:
    """Return an adjustment. `of_totals` has the decimals of each metric's totals."""
    document = adjustment_document(AdjustmentOut, found, of_totals.get(found.change.metric_code))
    return extended(document, **exact(account_id=found.change.account_id))


def explanation(
    found: tallymark.Explanation, account: int | str, made: Sequence[tallymark.Correction]
) -> Json:
    """Return what a total is made of, with the corrections that concern it."""
    return extended(
        corrections.explanation_out(found, str(account)),
        total=_text(found.value.total),
        events=found.value.count,
        lines=[
            {"load": line.load or None, "total": _text(line.value.total), "events": line.value.count}
            for line in found.lines
        ],
        **({} if found.closed is None else {"closed": _text(found.closed.total)}),
        **({"corrections": [*map(corrections.correction_out, made)]} if made else {}),
    )


def load(found: tallymark.Load) -> Json:
    """Return a load."""
    return extended(
        load_out(found),
        created_at=_time(found.created_at, "+00:00"),
        changed_at=_time(found.changed_at, "+00:00"),
        versions=[{"created_at": _time(version.created_at, "+00:00")} for version in found.versions],
    )


def sender(found: tallymark.Sender) -> Json:
    """Return a sender."""
    document = convert(SenderOut, found)
    fields = msgspec.structs.asdict(document).items()
    return extended(
        document,
        ledger=found.ledger_code,
        unclear=[{"from": one.start, "to": one.end, "amount": _text(one.amount)} for one in document.unclear],
        **{name: {"amount": _text(one.amount)} for name, one in fields if isinstance(one, BacklogOut)},
        **{name: _time(getattr(found, name)) for name in ("start", "created_at", "checked_at")},
        **{name: getattr(found, name) or None for name in ("paused", "last_error", "owner")},
    )


def key(found: tallymark.Key) -> Json:
    """Return a key."""
    return extended(
        convert(KeyOut, found), created_at=_time(found.created_at), expires_at=_time(found.expires_at)
    )


def keys(found: Keys) -> Json:
    """Return all keys, and whether the cluster requires a key."""
    return extended(KeysOut([convert(KeyOut, one) for one in found], found.required), keys=[*map(key, found)])


def cluster(info: ClusterInfo) -> Json:
    """Return a cluster's status. The fields of the wire's types are legacy fields, except for `capacity`."""
    stores = [msgspec.structs.asdict(store) for store in info.stores]
    return extended(
        cluster_out(info),
        replication_factor=info.replication_factor,
        epoch_base=info.epoch_base,
        stores=[{name: value for name, value in store.items() if name != "capacity"} for store in stores],
        partitions=[{**msgspec.structs.asdict(one), "is_settled": one.is_settled} for one in info.partitions],
    )


_CONVERTERS: Final[dict[type, Callable[[Any], Json]]] = {
    tallymark.MetricSchema: metric,
    tallymark.Feature: feature,
    tallymark.Webhook: webhook,
    tallymark.NamedAccount: named_account,
    Erasure: erasure,
    tallymark.Load: load,
    tallymark.Sender: sender,
    tallymark.Key: key,
    Keys: keys,
}
