"""A load that a sealed period would ignore is refused: by the SDK, the command and HTTP."""

import datetime as dt
import time
import zlib

import msgspec
import pytest

from tallymark import AggType, Client, Event, InvalidRequestError, LoadState, MetricSchema, PeriodType
from tallymark_protocol.periods.boundaries import ALL_TIME, from_ns

pytestmark = pytest.mark.ci

NOW = from_ns(time.time_ns())
EARLIER = NOW - dt.timedelta(days=70)


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as connected:
        yield connected


@pytest.fixture
def code(client, request):
    """Return the code of a new metric. Tests use it as an account's name, too."""
    name = f"m{zlib.crc32(request.node.name.encode())}"
    client.metrics.create(MetricSchema(code=name, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR))
    return name


def stage(client, code, *times):
    load = client.loads.create(code, "file", replace=True)
    client.ingest([Event(code, load.code, 10, at) for at in times])
    return load


def seal(client, code, grace=dt.timedelta(hours=1)):
    seconds = int(grace.total_seconds())
    client.metrics.update(msgspec.structs.replace(client.metrics.get(code), grace_seconds=seconds))


def total(client, code):
    return client.query(code, code, ALL_TIME).sum


def test_a_load_that_was_staged_before_its_month_was_sealed_is_refused(client, code, tally, api):
    load = stage(client, code, EARLIER, NOW)
    seal(client, code)
    with pytest.raises(InvalidRequestError, match=r"in sealed periods.*with a time in an open period"):
        client.loads.apply(code, "file")
    assert "in sealed periods" in tally("loads", "apply", code, "file", status=2).output
    for path, document in (
        (f"/v1/metrics/{code}/loads/file/apply", {}),
        ("/v1/loads/apply", {"name": "file", "versions": {code: load.code}}),
    ):
        status, problem, _ = api("POST", path, document)
        assert (status, "in sealed periods" in problem["detail"]) == (400, True)
    assert (client.loads.get(code, "file").state, total(client, code)) == (LoadState.STAGED, 0)
    stage(client, code, NOW, NOW)
    assert tally("loads", "apply", code, "file").output.endswith("counts\n")
    assert total(client, code) == 20


def test_a_load_whose_rows_were_all_rejected_as_sealed_is_refused(client, code, tally):
    seal(client, code)
    stage(client, code, EARLIER)
    assert "has only rejected events" in tally("loads", "apply", code, "file", status=2).output
    stage(client, code)
    assert "counts, but has no events" in tally("loads", "apply", code, "file").output


def test_a_replacement_changes_no_sealed_period_and_says_so(client, code, tally):
    stage(client, code, EARLIER)
    client.loads.apply(code, "file")
    seal(client, code)
    stage(client, code, EARLIER, EARLIER)
    assert "by a correction" in tally("loads", "apply", code, "file", status=2).output
    stage(client, code, NOW)
    assert "sealed periods keep its earlier version" in tally("loads", "apply", code, "file").output
    assert total(client, code) == 20


def test_a_load_that_was_reverted_after_the_seal_can_be_applied_again(client, code):
    stage(client, code, EARLIER, NOW)
    client.loads.apply(code, "file")
    seal(client, code)
    client.loads.revert(code, "file")
    client.loads.apply(code, "file")
    assert total(client, code) == 20


def test_a_correction_is_refused_with_a_load_that_is_sealed(client, code):
    client.ingest(Event(code, code, 7, EARLIER))
    stage(client, code, EARLIER)
    seal(client, code)
    with pytest.raises(InvalidRequestError, match="sealed"):
        client.corrections.apply(client.corrections.preview(code, ALL_TIME), "wrong", with_load="file")
    assert (total(client, code), client.corrections.list(code)) == (7, [])


@pytest.mark.parametrize(("day", "is_sealed"), [(14, True), (16, False)])
def test_an_account_with_a_billing_day_has_its_own_sealed_months(client, code, day, is_sealed):
    """Months that have ended by the 20th are sealed: the account's until the 15th, and the calendar's until
    the 1st.
    """
    client.accounts.set_billing(code, day=15, time_zone="UTC", since=(EARLIER - dt.timedelta(days=90)).date())
    stage(client, code, EARLIER.replace(day=day))
    seal(client, code, NOW - EARLIER.replace(day=20))
    if is_sealed:
        with pytest.raises(InvalidRequestError, match="in sealed periods"):
            client.loads.apply(code, "file")
    else:
        client.loads.apply(code, "file")
    assert total(client, code) == (0 if is_sealed else 10)
