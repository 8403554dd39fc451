"""A usage file's text is trimmed, but never from one customer's name to another's."""

import pytest

from tallymark import AggType, Event, MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME

from ..storage.test_node_move import command
from ..storage.test_node_old_files import running


@pytest.mark.ci
async def test_rows_of_an_account_with_an_untidy_name_are_refused(tmp_path):
    untidy, file = ["bob ", " bob", "42 ", "Zoe\u0308"], tmp_path / "usage.csv"
    file.write_text(
        "account,calls,time\n" + "".join(f"{name},5,2027-10-01\n" for name in ("bob", "ann ", *untidy))
    )
    async with running(tmp_path / "data") as (node, client):
        await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
        await client.ingest([Event(name, "calls", 1) for name in untidy])
        output = await command("ingest", file, "--yes", "--server", node.address, status=1)
        assert "the account 'bob ' exists" in output
        for name, total in {"bob": 5, "ann": 5, "bob ": 1, "42": 0, "Zo\u00eb": 0}.items():
            assert (await client.query(name, "calls", ALL_TIME)).total == total
