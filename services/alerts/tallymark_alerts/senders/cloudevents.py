"""Encodes reports as CloudEvents 1.0 for any HTTPS endpoint, and interprets the responses. Pure.

A receiver identifies a report by `source` and `id`, and treats a retry as the same report. The value is a
string in the metric's units, because many JSON parsers round large numbers.
"""

from __future__ import annotations

from typing import Any

import msgspec

from tallymark_alerts.senders.ports import Answer, Report, Verdict
from tallymark_protocol.periods.instants import rfc3339
from tallymark_protocol.values.scale import in_units


def request(
    report: Report, *, sender_id: str, event_name: str, metric_code: str, decimals: int | None, token: str
) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body of a report."""
    value = report.amount if decimals is None else in_units(report.amount, decimals)
    document: dict[str, Any] = {
        "specversion": "1.0",
        "id": report.identifier,
        "source": f"tallymark/{sender_id}",
        "type": event_name,
        "subject": report.account,
        "time": rfc3339(report.time_ns),
        "data": {
            "value": f"{value:f}" if decimals is not None else str(value),
            "metric": metric_code,
            "account_id": str(report.account_id),
            "from": rfc3339(report.hour.start_ns),
            "to": rfc3339(report.hour.end_ns),
        },
    }
    headers = {"content-type": "application/cloudevents+json"}
    if token:
        headers["authorization"] = f"Bearer {token}"
    return headers, msgspec.json.encode(document)


def answer(status: int) -> Answer:
    """Return what a status means."""
    if 200 <= status < 300:
        return Answer(Verdict.TAKEN)
    said = f"the endpoint answered {status}"
    if status in {425, 429}:
        return Answer(Verdict.LATER, said)
    if 300 <= status < 400:
        return Answer(Verdict.STOPPED, f"{said}, and redirects are not followed")
    if status in {401, 403, 404, 405, 410, 415}:
        return Answer(Verdict.STOPPED, said)
    if 400 <= status < 500 and status not in {408, 409}:
        return Answer(Verdict.REFUSED, said)
    return Answer(Verdict.LATER, said, may_be_taken=True)
