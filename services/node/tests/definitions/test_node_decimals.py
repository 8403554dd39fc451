"""Decimals of metrics: later files may have more than the first one, and what is stored keeps its meaning."""

import json

import pytest

from tallymark import AggType, Client, Event, InvalidRequestError, MetricSchema, PeriodType

NOON = 1_796_040_000 * 10**9


def total(tally, metric):
    return [row.split(",")[5] for row in tally("export", "2026-11", "-m", metric).stdout.splitlines()[1:]]


@pytest.mark.ci
def test_the_next_file_may_have_finer_values(tally, tmp_path):
    """Hours have fractions, also where the first file has none. Calls have none."""
    path = tmp_path / "usage.csv"
    path.write_text("customer,day,hours\nacme,2026-11-01,3\n")
    assert (
        "hours: the sum of hours, to be created, with up to 6 decimals"
        in tally("ingest", path, "--yes").stdout
    )
    path.write_text("customer,day,hours\nacme,2026-11-02,0.5\n")
    tally("ingest", path, "--yes")
    assert total(tally, "hours") == ["3.5"]
    path.write_text("customer,day,calls\nacme,2026-11-01,3\n")
    tally("ingest", path, "--yes")
    assert json.loads(tally("usage", "acme", "calls", "--period", "all", "--json").stdout)["total"] == 3


@pytest.mark.ci
@pytest.mark.parametrize("is_early", [False, True])
def test_units_stay_units(server, tally, api, tmp_path, is_early):
    """No decimals that are set later make 0.000003 of 3 calls, whoever sets them.

    An early release did not say what values mean.
    """
    metric = f"calls.{is_early}"
    if is_early:
        tally("metrics", "create", metric, "--agg", "sum")
    path = tmp_path / f"{metric}.csv"
    path.write_text("customer,day,calls,event_name\n" + f"acme,2026-11-01,3,{metric}\n")
    tally("ingest", path, "--yes")
    refused = tally("metrics", "update", metric, "--decimals", 6, status=2).stderr
    assert "create another metric" in refused.lower()
    with Client(server) as client, pytest.raises(InvalidRequestError, match="reate another metric"):
        client.metrics.update(MetricSchema(**{**_fields(client.metrics.get(metric)), "decimals": 2}))
    document = next(one for one in api("GET", "/v1/metrics")[1]["metrics"] if one["code"] == metric)
    assert api("PUT", f"/v1/metrics/{metric}", {**document, "decimals": 2})[0] == 400
    assert total(tally, metric) == ["3"]


def _fields(schema):
    return {name: getattr(schema, name) for name in schema.__struct_fields__}


def test_programs_say_later_what_their_numbers_mean(server, tally):
    """They have sent millionths from the first event on."""
    with Client(server) as client:
        client.metrics.create(
            MetricSchema(code="scaled", agg_type=AggType.SUM, period_type=PeriodType.CALENDAR)
        )
        client.ingest(Event("acme", "scaled", 1_500_000, NOON, id="a"))
    tally("metrics", "update", "scaled", "--decimals", 6)
    assert total(tally, "scaled") == ["1.5"]
    assert "it is already 6" in tally("metrics", "update", "scaled", "--decimals", 9, status=2).stderr
