"""A file that is loaded with a key that may store events, and may not read them."""

import json

from tallymark import AggType, Client, MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME

SETTINGS = {"admin_key": "an administrator's key for tests"}


def test_a_file_counts_once_though_it_comes_again_with_other_ids(server, tally, tmp_path, monkeypatch):
    path = tmp_path / "usage.csv"
    path.write_text("id,customer,day,amount\na,7,2026-11-01,5\nb,7,2026-11-02,6\n")
    with Client(server, key=SETTINGS["admin_key"]) as client:
        client.metrics.create(MetricSchema(code="gb", agg_type=AggType.SUM, decimals=0))
        monkeypatch.setenv("TALLYMARK_KEY", client.keys.create("sender", ["ingest"]).secret)
        tally("ingest", path, "--metric", "gb", "--id", "id")
        assert json.loads(tally("ingest", path, "--metric", "gb", "--json").stdout)["duplicates"] == 2
        assert client.query(7, "gb", ALL_TIME).total == 11
