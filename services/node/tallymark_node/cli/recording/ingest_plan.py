"""Prints the preview of `tallymark ingest`: the detected columns, and what would be loaded."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tallymark_node import output
from tallymark_node.cli.recording.ingest_outcome import FILTER_ADVICE
from tallymark_node.output import many

if TYPE_CHECKING:
    from tallymark import MetricSchema
    from tallymark_files.formats.tables import Table
    from tallymark_files.ingestion.preview import FilePreview, FirstEvent
    from tallymark_files.recognition.plan import FilePlan

_MONTHS_MAX = 24
_METRICS_MAX = 8


def show_plan(name: str, table: Table, plan: FilePlan, look: FilePreview, zone: str | None) -> None:
    """Print what a load would do. `zone` is the time zone that the caller gives for times without one."""
    mapping = plan.mapping
    new = {schema.code for schema in plan.new}
    output.line(
        f"{output.printable(name)}: {look.rows:,} rows" + (f", {mapping.preset}" if mapping.preset else "")
    )
    output.line()
    accounts = f"{mapping.account} ({many(len(look.accounts), 'account')})"
    facts = [
        ("account", accounts if mapping.account is not None else f"{mapping.one_account}, for all events")
    ]
    zone = zone or mapping.zone or next((schema.time_zone for schema in plan.schemas.values()), "UTC")
    if mapping.time is not None:
        facts.append(("time", f"{mapping.time} (default time zone: {zone})"))
    for measure in mapping.measures:
        codes = [measure.metric] if measure.metric else sorted(look.metrics)[:_METRICS_MAX]
        for code in codes:
            schema = plan.schemas.get(code)
            counted = _counted_as(schema, measure.value) if measure.value else "the number of rows"
            decimals = "" if schema is None or not schema.places else f", with up to {schema.places} decimals"
            facts.append(
                ("metric", f"{code}: {counted}" + (f", to be created{decimals}" if code in new else ""))
            )
    if mapping.properties:
        facts.append(
            (
                "dimensions",
                ", ".join(
                    key if key == column else f"{key} ({column})" for key, column in mapping.properties
                ),
            )
        )
    facts.append(("event ids", mapping.id or "derived from each event's content"))
    if mapping.where:
        facts.append(("filter", ", ".join(map(str, mapping.where))))
    unused = [column for column in table.names if column not in mapping.columns()]
    if unused:
        facts.append(("not used", ", ".join(unused[:12]) + (", …" if len(unused) > 12 else "")))
    output.facts(facts)
    _show_months(plan, look)
    if look.first:
        output.line()
        output.table(
            ("first events", "account", "time (UTC)", "value", "properties"),
            [_first(plan, event) for event in look.first],
            numbers={3},
        )
    for reason, count in look.left_out.items():
        output.line(f"left out: {count:,} {reason if count != 1 else reason.replace('s ', ' ', 1)}")
    if look.equal:
        output.line(
            f"equal: {many(look.equal, 'event')} identical to an earlier event in the file, each counted "
            f"separately; if they are duplicates, give the column of event ids (--id); {FILTER_ADVICE}"
        )
    if look.repeated:
        output.line(
            f"duplicates: {many(look.repeated, 'event')} with an id that occurs earlier in the file; "
            "each id counts once"
        )
    if look.rejected:
        output.line(f"refused: {many(look.rejected, 'row')}")
        for row in look.refused:
            output.line(f"  line {row.line}: {output.printable(row.reason)}")
    if look.sealed_rows:
        lines = ", ".join(map(str, look.sealed_lines))
        output.line(
            f"sealed: {many(look.sealed_rows, 'row')} in sealed billing periods, refused unless already "
            f"stored; first lines: {lines}"
        )
    output.line()


def _show_months(plan: FilePlan, look: FilePreview) -> None:
    rows = []
    for code, metric in sorted(look.metrics.items())[:_METRICS_MAX]:
        for month, found in sorted(metric.months.items())[-_MONTHS_MAX:]:
            name = month or "now"
            sealed = look.sealed[code].months.get(month) if code in look.sealed else None
            if sealed is not None:
                name += " (sealed)" if sealed.events == found.events else " (partly sealed)"
            rows.append((code, name, _total(plan.schemas[code], found.total), output.number(found.events)))
    if rows:
        output.line()
        output.table(("metric", "month", "total", "events"), rows, numbers={2, 3})


def _total(schema: MetricSchema, total: int) -> str:
    shown = output.number(total, schema.places or 0)
    if schema.aggregation.is_over_time:
        return f"a change of {shown}"
    return shown if schema.aggregation.adds_up else ""


def _first(plan: FilePlan, event: FirstEvent) -> tuple[str, str, str, str, str]:
    value = event.value
    shown = output.number(value, plan.schemas[event.metric].places or 0) if isinstance(value, int) else value
    properties = ", ".join(f"{key}={text}" for key, text in event.properties.items())
    return event.metric, str(event.account), output.moment(event.time_ns), shown, properties


def _counted_as(schema: MetricSchema | None, column: str) -> str:
    if schema is not None and schema.aggregation.is_over_time:
        return f"each value of {column} is a change that is added to the amount, not a level"
    return f"the {'sum' if schema is None else schema.aggregation.name.replace('_', ' ')} of {column}"


def document_of(plan: FilePlan, look: FilePreview) -> None:
    """Print the same as a document."""
    mapping = plan.mapping
    output.document(
        {
            "preset": mapping.preset or None,
            "columns": {
                "account": mapping.account,
                "time": mapping.time,
                "id": mapping.id,
                "metric": mapping.metric,
                "values": {measure.metric: measure.value for measure in mapping.measures},
                "properties": dict(mapping.properties),
            },
            "creates": [schema.code for schema in plan.new],
            "rows": look.rows,
            "accounts": len(look.accounts),
            "metrics": {
                code: _metric_document(plan.schemas[code], metric) for code, metric in look.metrics.items()
            },
            "left_out": look.left_out,
            "equal": look.equal,
            "repeated": look.repeated,
            "rejected": look.rejected,
            "rejections": [{"line": row.line, "reason": row.reason} for row in look.refused],
            "sealed": look.sealed_rows,
            "sealed_lines": look.sealed_lines,
        }
    )


def _metric_document(schema: MetricSchema, metric: Any) -> dict[str, Any]:
    return {
        "events": metric.events,
        "months": {
            month: {"events": found.events, "total": output.plain(found.total, schema.places or 0)}
            for month, found in metric.months.items()
        },
    }
