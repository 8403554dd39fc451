"""A file that replaces a load: the load has what this file has, in every metric that the former file had."""

import pytest

from tallymark import AggType, Client, MetricSchema, Period, PeriodType

pytestmark = pytest.mark.ci

EVER = Period(0, 2**62)
OPTIONS = ("--metric-column", "metric", "--value", "amount", "--apply")


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as client:
        yield client


@pytest.fixture
def metrics(client, request):
    """Return the codes of two metrics that sum."""
    codes = [f"{kind}.{request.node.name.partition('[')[0][-20:]}" for kind in ("sms", "letters")]
    for code in codes:
        client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR))
    return codes


def write(path, *rows, header="account,metric,amount,day"):
    path.write_text("".join(f"{row}\n" for row in (header, *rows)))
    return path


@pytest.mark.parametrize("first", [["--replace"], []])
def test_a_metric_without_rows_in_the_corrected_file_has_none(client, tally, tmp_path, request, first):
    """Its rows were a mistake. Whether the load was begun with `--replace` doesn't matter."""
    sms, letters = (f"{kind}.{len(first)}" for kind in ("sms", "letters"))
    for code in (sms, letters):
        client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM))
    file = write(tmp_path / "v1.csv", f"acme,{sms},100,2026-11-03", f"acme,{letters},5000,2026-11-04")
    tally("ingest", file, *OPTIONS, "--load", "november", *first)
    file = write(tmp_path / "v2.csv", f"acme,{sms},90,2026-11-03")
    output = tally("ingest", file, *OPTIONS, "--load", "november", "--replace").output
    assert f"the load november of {letters} counts, and is empty: the file has no rows for it" in output
    assert [client.query("acme", code, EVER).sum for code in (sms, letters)] == [90, 0]


def test_loads_of_other_files_stay_though_they_have_the_name(client, tally, tmp_path, metrics):
    """Each metric has a file of its own here."""
    for code, amount in zip(metrics, (1, 2), strict=True):
        file = write(tmp_path / f"{code}.csv", f"acme,{amount},2026-11-03", header="account,amount,day")
        tally("ingest", file, "--metric", code, "--load", "2026-11", "--replace", "--apply")
    file = write(tmp_path / f"{metrics[0]}.csv", "acme,7,2026-11-03", header="account,amount,day")
    output = tally("ingest", file, "--metric", metrics[0], "--load", "2026-11", "--replace", "--apply").output
    assert metrics[1] not in output
    assert [client.query("acme", code, EVER).sum for code in metrics] == [7, 2]


def test_whose_usage_goes_is_said(client, tally, tmp_path, metrics):
    """The second file may be another part of the month, and not a corrected one."""
    options = ("--metric", metrics[0], "--load", "november", "--replace", "--apply")
    for day, accounts in enumerate((("acme", "globex"), ("acme", "globex", "initech"), ("acme",)), 1):
        rows = [f"{account},{day},2026-11-0{day}" for account in accounts]
        output = tally("ingest", write(tmp_path / f"{day}.csv", *rows, header="account,amount,day"), *options)
        gone = "2 of the 3 accounts in its previous version, such as globex, have no usage in it any more"
        assert (gone in output.output) == (day == 3)
        assert ("any more" in output.output) == (day == 3)


def test_the_same_over_http(client, api, metrics):
    """The answer names the version of each metric, the empty one among them."""
    sms, letters = metrics
    path = "/v1/files?name=f.csv&metric_column=metric&value=amount&load=http&replace=true"
    header = "account,metric,amount,day\n"
    rows = [f"acme,{sms},1,2026-11-03\n", f"acme,{letters},2,2026-11-03\n"]
    for body, totals in ((header + "".join(rows), [1, 2]), (header + rows[0], [1, 0]), (header, [0, 0])):
        status, answer, _ = api("POST", path, body=body)
        assert (status, sorted(answer["versions"])) == (200, sorted(metrics))
        for code, version in answer["versions"].items():
            assert api("POST", f"/v1/metrics/{code}/loads/http/apply", {"version": version})[0] == 200
        assert [client.query("acme", code, EVER).sum for code in metrics] == totals


def test_a_file_without_rows_leaves_nothing(client, tally, tmp_path, metrics):
    """All rows were a mistake.

    Where several files have made loads of the name, a person says which metric's it is.
    """
    header = "account,amount,day"
    for code in metrics:
        file = write(tmp_path / "one.csv", "acme,5,2026-11-03", header=header)
        tally("ingest", file, "--metric", code, "--load", "all", "--replace", "--apply")
    file = write(tmp_path / "none.csv", header=header)
    tally("ingest", file, "--load", "all", "--replace", "--apply", "--dry-run")
    assert (
        "come from several files"
        in tally("ingest", file, "--load", "all", "--replace", "--apply", status=2).output
    )
    tally("ingest", file, "--metric", metrics[0], "--load", "all", "--replace", "--apply")
    assert [client.query("acme", code, EVER).sum for code in metrics] == [0, 5]


def test_loads_of_an_early_release_are_named(client, tally, tmp_path, metrics):
    """Their versions don't show which file they are of."""
    for code in metrics:
        load = client.loads.create(code, "old")
        client.ingest_columns(
            load.code, account_ids=["acme"], values=[5], timestamps_ns=1_793_750_400 * 10**9
        )
        client.loads.apply(code, "old")
    file = write(tmp_path / "old.csv", f"acme,{metrics[0]},7,2026-11-03")
    output = tally("ingest", file, *OPTIONS, "--load", "old", "--replace").output
    assert f"{metrics[1]} also has a load named old, and this file has no rows for it" in output
    assert [client.query("acme", code, EVER).sum for code in metrics] == [7, 5]


def test_a_corrected_file_with_other_metrics_names_the_former_ones(client, tally, api, tmp_path, metrics):
    """Nobody knows whether it is the same file. Whoever names the metric has said what is replaced."""
    sms, letters = metrics
    first = write(tmp_path / "a.csv", f"acme,{sms},7,2026-11-02")
    tally("ingest", first, *OPTIONS, "--load", "renamed", "--replace")
    second = write(tmp_path / "b.csv", f"acme,{letters},7,2026-11-02")
    output = tally("ingest", second, *OPTIONS, "--load", "renamed", "--replace").output
    assert f"{sms} also has a load named renamed, and this file has no rows for it" in output
    path = "/v1/files?name=f.csv&metric_column=metric&value=amount&load=renamed&replace=true"
    assert (
        api("POST", path, body=second.read_bytes())[1]["other_loads"] == []
    )  # one metric is the same by now
    third = f"account,metric,amount,day\nacme,{letters},7,2026-11-02\n".encode()
    fresh = path.replace("load=renamed", "load=fresh")
    assert api("POST", fresh, body=first.read_bytes())[0] == 200
    assert api("POST", fresh, body=third)[1]["other_loads"] == [sms]
