"""What senders say to endpoints and read from their answers, and the rules of report log, spans and pace."""

from __future__ import annotations

import itertools
import json
import re
from pathlib import Path
from urllib.parse import parse_qs

import pytest

from tallymark_alerts.senders import cloudevents
from tallymark_alerts.senders.metrics import RAW_DAYS_MIN
from tallymark_alerts.senders.ports import Report, Verdict
from tallymark_alerts.senders.redaction import without_secrets
from tallymark_alerts.senders.report_log import (
    DECLARED,
    NO_REPORTS,
    ReportCounts,
    Step,
    event_of,
    identifier_of,
    next_plan,
    parse_identifier,
    plan_of,
)
from tallymark_alerts.senders.runs.pace import ACCOUNTS_MAX, HOURS_MAX, Pace
from tallymark_alerts.senders.spans import DELAY_NS, scan_spans
from tallymark_alerts.senders.stripe import meter_events
from tallymark_alerts.webhooks.sender import TIMEOUT_S
from tallymark_protocol import limits
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.limits import ACCOUNT_ID_MAX, VALUE_MAX
from tallymark_protocol.periods.instants import Period
from tallymark_protocol.periods.zones import UTC, transitions

from .senders_fakes import SENDER_ID
from .stripe_account import DAY, HOUR, SECOND

AT = Period(1_767_225_600 * SECOND, 1_767_225_600 * SECOND + HOUR)  # from 2026-01-01T00:00Z
REPORT = Report("snd.1.2.3.0", 7, "acme", "cus_1", AT, 1_250, AT.end_ns - SECOND)


def test_a_report_to_stripe_is_a_form() -> None:
    """It names the version of Stripe's API that it is made for."""
    headers, body = meter_events.request(REPORT, event_name="tokens", key="sk_1")
    assert headers["authorization"] == "Bearer sk_1"
    assert headers["stripe-version"] == "2026-04-22.dahlia"
    assert "idempotency-key" not in headers
    assert parse_qs(body.decode()) == {
        "event_name": ["tokens"],
        "identifier": ["snd.1.2.3.0"],
        "timestamp": [str(1_767_225_600 + 3_599)],
        "payload[stripe_customer_id]": ["cus_1"],
        "payload[value]": ["1250"],
    }


@pytest.mark.parametrize(
    ("status", "error", "verdict", "may_be_taken"),
    [
        (200, {}, Verdict.TAKEN, False),
        (400, {"message": "An event already exists with identifier x."}, Verdict.TAKEN, False),
        (400, {"code": "duplicate_meter_event"}, Verdict.TAKEN, False),
        (400, {"message": "No such customer: 'cus_1'"}, Verdict.REFUSED, False),
        (400, {"code": "no_meter", "message": "none"}, Verdict.STOPPED, False),
        (400, {"param": "event_name", "message": "none"}, Verdict.STOPPED, False),
        (400, None, Verdict.LATER, True),  # the body was lost, and may have said that the event is known
        (401, {"message": "Invalid API Key"}, Verdict.STOPPED, False),
        (403, {"message": "no permission"}, Verdict.STOPPED, False),
        (302, None, Verdict.STOPPED, False),
        (409, {"message": "in use"}, Verdict.LATER, True),
        (429, {"code": "rate_limit"}, Verdict.LATER, False),
        (429, {"code": "lock_timeout"}, Verdict.LATER, False),
        (500, None, Verdict.LATER, True),
    ],
)
def test_answers_of_stripe(
    status: int, error: dict[str, str] | None, verdict: Verdict, may_be_taken: bool
) -> None:
    """Only what certainly wasn't taken counts as not taken."""
    body = b"<html>" if error is None else json.dumps({"error": error}).encode()
    answer = meter_events.answer(status, body)
    assert (answer.verdict, answer.may_be_taken) == (verdict, may_be_taken)
    assert bool(answer.error) == (verdict is not Verdict.TAKEN)


@pytest.mark.parametrize(("decimals", "value"), [(None, "1250"), (0, "1250"), (2, "12.5")])
def test_a_report_to_others_is_a_cloud_event(decimals: int | None, value: str) -> None:
    """Its value is in the metric's units."""
    headers, body = cloudevents.request(
        REPORT, sender_id="snd_1", event_name="usage", metric_code="gb", decimals=decimals, token=""
    )
    assert headers == {"content-type": "application/cloudevents+json"}
    assert json.loads(body) == {
        "specversion": "1.0",
        "id": "snd.1.2.3.0",
        "source": "tallymark/snd_1",
        "type": "usage",
        "subject": "acme",
        "time": "2026-01-01T00:59:59Z",
        "data": {
            "value": value,
            "metric": "gb",
            "account_id": "7",
            "from": "2026-01-01T00:00:00Z",
            "to": "2026-01-01T01:00:00Z",
        },
    }


@pytest.mark.parametrize(
    ("status", "verdict"),
    [(204, Verdict.TAKEN), (301, Verdict.STOPPED), (401, Verdict.STOPPED)]
    + [(status, Verdict.REFUSED) for status in (400, 414, 422)]
    + [(status, Verdict.LATER) for status in (408, 409, 425, 429, 500, 503)],
)
def test_answers_of_others(status: int, verdict: Verdict) -> None:
    """A status is enough."""
    answer = cloudevents.answer(status)
    assert answer.verdict is verdict
    assert answer.may_be_taken == (verdict is Verdict.LATER and status not in {425, 429})


def test_a_plan_is_read_back_from_its_event() -> None:
    """Events of other steps, and of strangers, are no plans."""
    plan = next_plan(7, AT, ReportCounts(5, 2, 2), 9)._replace(customer="cus_1", time_ns=AT.start_ns)
    event = event_of(SENDER_ID, plan, Step.PLANNED)
    assert plan_of(event.id, event, 3) == plan._replace(stored_ns=3)
    for step in (Step.ADOPTED, Step.SENT, Step.WITHDRAWN):
        other = event_of(SENDER_ID, plan, step)
        assert plan_of(other.id, other, 3) is None
    assert plan_of("free text", event, 3) is None
    assert plan_of(17, event, 3) is None


def test_adopting_and_withdrawing_exclude_each_other() -> None:
    """Both have one event id; and so have the two ends of an adopted report."""
    plan = next_plan(7, AT, NO_REPORTS, 9)
    ids = {
        (step, is_end): event_of(SENDER_ID, plan, step, is_end=is_end).id
        for step in DECLARED
        for is_end in (False, True)
    }
    assert ids[Step.ADOPTED, False] == ids[Step.WITHDRAWN, False]
    assert ids[Step.SENT, True] == ids[Step.WITHDRAWN, True] == ids[Step.SENT, False]
    assert len(set(ids.values())) == 3


def test_due_amounts_beyond_64_bits_are_cut() -> None:
    """The rest is due after the first report."""
    assert next_plan(7, AT, NO_REPORTS, 2**70).amount == VALUE_MAX
    assert -next_plan(7, AT, NO_REPORTS, -(2**70)).amount == VALUE_MAX


@pytest.mark.parametrize(
    "text",
    [
        "Invalid API Key provided: sk_live_51Habc***XyZ, try another",
        "Invalid API Key provided: rk_test_abc, try another",
        "Invalid API Key provided: hunter2, try another",
    ],
)
def test_errors_repeat_no_secret(text: str) -> None:
    """Neither the sender's own, nor what looks like one of Stripe's keys."""
    assert without_secrets(text, "hunter2") == "Invalid API Key provided: ***, try another"
    assert without_secrets("No such customer: 'cus_1'", "") == "No such customer: 'cus_1'"


def test_identifiers_are_short_and_can_be_read() -> None:
    """Stripe takes 100 characters."""
    plan = next_plan(ACCOUNT_ID_MAX, AT, ReportCounts(0, 99_999, 99_999), 1)
    identifier = identifier_of(SENDER_ID, 2**63, plan)
    assert len(identifier) <= 100
    assert parse_identifier(SENDER_ID, 2**63, identifier) == (ACCOUNT_ID_MAX, AT.start_ns, 99_999)
    for other in ("", "x", identifier[1:], identifier + ".1", f"{SENDER_ID}.{2**63}.1.2.x"):
        with pytest.raises(InvalidRequestError, match="no report"):
            parse_identifier(SENDER_ID, 2**63, other)


@pytest.mark.parametrize("zone", ["UTC", "Asia/Kolkata", "America/New_York", "Australia/Lord_Howe"])
def test_spans_follow_each_other(zone: str) -> None:
    """Together they reach from the start to the last hour that is over; today is by itself."""
    table = UTC if zone == "UTC" else transitions(zone)
    for start_ns in (AT.start_ns, AT.start_ns - 100 * DAY, AT.start_ns - 20 * DAY):
        for now_ns in range(AT.start_ns, AT.start_ns + 2 * DAY, HOUR // 4):
            found = scan_spans(start_ns, now_ns, table)
            if not found:
                assert now_ns - start_ns < 2 * HOUR
                continue
            assert found[0].span.start_ns == start_ns
            assert all(a.span.end_ns == b.span.start_ns for a, b in itertools.pairwise(found))
            assert now_ns - HOUR - 120 * SECOND < found[-1].span.end_ns <= now_ns - 120 * SECOND
            sent = [scan.span for scan in found if not scan.is_expired]
            assert all(now_ns - span.start_ns < 35 * DAY for span in sent)


def test_the_pace_rises_and_falls() -> None:
    """One report at first; after failures the endpoint is left alone for a while."""
    pace = Pace()
    for _ in range(10):
        pace.widen_accounts()
        pace.widen_hours()
    assert (pace.accounts, pace.hours) == (ACCOUNTS_MAX, HOURS_MAX)
    pace.failed(began_ns=1, now_ns=2, retry_after="")
    assert (pace.accounts, pace.wait_ns(2)) == (ACCOUNTS_MAX // 2, SECOND)
    pace.failed(began_ns=2, now_ns=3, retry_after="90")
    assert pace.wait_ns(3) == 90 * SECOND
    pace.taken(4)
    assert pace.wait_ns(4) == 0


PAGE = (Path(__file__).resolve().parents[4] / "docs/reference/senders.md").read_text(encoding="utf-8")


def test_the_page_says_what_the_code_does() -> None:
    """The page's example is a report's body, and its numbers are the code's."""
    (example,) = re.findall(r"```json\n(.*?)```", PAGE, re.DOTALL)
    _, body = cloudevents.request(
        REPORT, sender_id="snd_1", event_name="usage", metric_code="gb", decimals=2, token=""
    )
    shown, made = json.loads(example), json.loads(body)
    assert (list(shown), list(shown["data"])) == (list(made), list(made["data"]))
    assert DELAY_NS == 2 * 60 * SECOND
    for said in (
        f"up to {limits.SENDER_AGE_DAYS_MAX} days back",
        f"up to {limits.SENDER_CUSTOMERS_MAX:,}",
        f"none came for {limits.SENDER_RESEND_NS // HOUR} hours",
        f"at most {limits.SENDERS_MAX} senders",
        f"less than {RAW_DAYS_MIN} days",
        f"up to {ACCOUNTS_MAX} accounts at the same time",
        f"within {TIMEOUT_S:g} s",
    ):
        assert said in " ".join(PAGE.split()), said
