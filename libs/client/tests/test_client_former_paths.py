"""Programs may import what they use by the paths that modules had in earlier releases."""

import importlib
import pickle
import subprocess
import sys

import pytest

import tallymark

# By module the public names that it defined.
FORMER = {
    "accounts": "AsyncAccounts NamedAccount",
    "alerts": """
        AlertSubscription AsyncAlerts BUFFER BUFFER_MAX POSITION_MAX Positions accounts_of again buffer_of
        check_timeout closed metrics_of offsets_of positions_of
    """,
    "backfilling": "backfill",
    "blocking": "Accounts Client Features Metrics",
    "blocking_alerts": "BlockingAlertSubscription BlockingAlerts Webhooks",
    "blocking_corrections": "CorrectionCalls",
    "blocking_keys": "BlockingKeys",
    "blocking_senders": "Senders",
    "client": "AsyncClient CLOSE_SECONDS TIMEOUT_SECONDS TIMEOUT_SECONDS_MAX",
    "correcting": "AsyncCorrectionCalls",
    "corrections": """
        Voided amend copy_of find has_voids may_be_twin refusal void voided voided_among
    """,
    "entitlements": """
        Entitlement GrantState NO_ROOM Taken checked entitlement_of granted taken_of without_index
    """,
    "explanations": "Explanation Line by_part explain kind_of lines_of total_of",
    "failures": """
        IngestBackpressureError IngestError IngestInvalidRequestError IngestNotAllowedError
        IngestOutcomeUnknownError IngestServerError IngestUnavailableError ingest_error
    """,
    "features": "AsyncFeatures",
    "keys": "AsyncKeys Key Keys Seconds",
    "limiting": "AsyncLimitCalls",
    "load_repeats": "LoadRepeats repeats",
    "loads": "AsyncLoads BlockingLoads Load LoadVersion load_of",
    "metrics": "AsyncMetrics Backfilled",
    "querying": "AsyncQueryCalls check_page_size",
    "receipt": "ChunkState Original Part Receipt Rejection",
    "reservations": """
        Aggregations AsyncReservation ID_BYTES_MAX SECONDS check_settled check_used digest_of
        held_or_refused name_of usage_events
    """,
    "results": """
        AccountTotal Alert Alerts BreakdownRow ConsistencyLike Filters OTHER Other PeriodLike Refused Rows
        StoredEvent StoredEvents Totals Usage alert_of alerts_of breakdown_of check_period_known
        consistency_of filters_of period_of_argument ranking_of refused_of rows_of series_of stored_event_of
        totals_of usage_of wide
    """,
    "senders": "AsyncSenders Backlog Sender Unclear sender_of",
    "statements": "FORMAT Statement make read verify",
    "webhooks": """
        AsyncWebhooks DeadLetter DeadLetters SECRET_BYTES SECRET_PREFIX Webhook dead_letters_of new_secret
        secret_of webhook_of
    """,
}


@pytest.mark.parametrize("module", FORMER)
def test_a_former_path_has_all_its_names(module):
    found = importlib.import_module(f"tallymark.{module}")
    assert [name for name in FORMER[module].split() if not hasattr(found, name)] == []
    assert getattr(tallymark, module) is found


@pytest.mark.ci
def test_a_former_path_can_be_the_first_import():
    program = "from tallymark.results import Usage; import tallymark.receipt as receipts; receipts.Receipt"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_objects_that_an_earlier_release_pickled_can_be_read():
    account = tallymark.NamedAccount(account="acme", account_id=7)
    pickled = pickle.dumps(account, protocol=0)
    assert (
        pickle.loads(pickled.replace(b"ctallymark.cluster.accounts\n", b"ctallymark.accounts\n")) == account
    )
