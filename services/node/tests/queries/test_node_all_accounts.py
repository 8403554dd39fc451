"""Routes about all accounts at once: the export, and the accounts that have the least left."""

import itertools

import pytest

from tallymark import AggType, Allowance, Client, Draw, Event, Feature, MetricSchema, PeriodType, local_period
from tallymark_api import limits

NOVEMBER = "2025-11-15T00:00:00Z"


@pytest.fixture(scope="module")
def client(server):
    with Client([server]) as found:
        for code in ("gb", "calls"):
            found.metrics.create(
                MetricSchema(code=code, agg_type=AggType.SUM, decimals=1, period_type=PeriodType.CALENDAR)
            )
        found.features.create(Feature("storage", [Draw("gb")], default=Allowance(1_000)))
        found.accounts.set_billing("Müller, Söhne", day=17, time_zone="Pacific/Auckland", since="2025-01-17")
        found.grant("Big", "storage", 9_000)
        found.grant("Free", "storage", None)
        usage = {"Big": 5_000, "Free": 7, "Müller, Söhne": 900, "=spent": 1_000, "over": 1_300}
        found.ingest(
            [
                Event(name, code, value, at)
                for name, value in usage.items()
                for code in ("gb", "calls")
                for at in (NOVEMBER, None)
            ]
        )
        yield found


@pytest.mark.parametrize(
    ("query", "options"), [("", []), ("&metric=gb", ["-m", "gb"]), ("&feature=storage", ["-f", "storage"])]
)
def test_an_export_is_the_commands_file(client, api, tally, query, options):
    period = "current" if "feature" in query else "2025-11"
    status, text, headers = api("GET", f"/v1/export?period={period}{query}")
    assert (status, headers["Content-Type"]) == (200, "text/csv; charset=utf-8")
    assert text == tally("export", period, *options).stdout
    assert '"Müller, Söhne"' in text
    assert "'=spent" in text


@pytest.mark.parametrize(
    ("query", "status", "said"),
    [
        ("period=2025-11&metric=gb&feature=storage", 400, "two files"),
        ("period=2025-11&metric=none", 404, "none"),
        ("period=2025-11&feature=none", 404, "none"),
        ("period=soon", 400, "such as 2026-11"),
    ],
)
def test_a_wrong_export_is_refused(client, api, query, status, said):
    found = api("GET", f"/v1/export?{query}")
    assert (found[0], said in found[1]["detail"]) == (status, True)


def test_a_long_export_is_refused_and_not_cut(client, api, monkeypatch):
    monkeypatch.setattr(limits, "ANSWER_BYTES_MAX", 200)
    assert api("GET", "/v1/export?period=2025-11")[1]["code"] == "too_large"


def test_the_accounts_with_the_least_left_come_first(client, api):
    def asked(more=""):
        return api("GET", f"/v1/entitlements/least?feature=storage{more}")[1]

    found = asked()
    assert [row["account"] for row in found["rows"]] == ["over", "=spent", "Müller, Söhne", "Big", "Free"]
    assert (found["accounts"], found["refused"]) == (5, 2)
    for row in found["rows"][3:]:
        alone = api("GET", f"/v1/entitlements?feature=storage&account={row['account']}")[1]
        assert row | {"as_of": ""} == alone | {"as_of": ""}
    assert [row["left"] for row in asked("&search=M%C3%9CLLER")["rows"]] == ["10"]
    assert len(asked("&limit=1")["rows"]) == 1


def test_a_joined_account_keeps_its_limit_in_the_list(client, api):
    client.accounts.join("over", into="Big", move_credits=False)
    found = api("GET", "/v1/entitlements/least?feature=storage&search=er+OV")[1]
    assert ([row["account"] for row in found["rows"]], found["refused"]) == (["over"], 1)


@pytest.mark.parametrize("days", [("01",), ("01", "11", "21")])
def test_each_event_of_an_account_with_a_billing_day_is_on_one_bill(client, days):
    """Also if bills are made three times a month, so that most have no month of the account."""
    code = account = f"bills-{len(days)}"
    client.metrics.create(MetricSchema(code=code, agg_type=AggType.SUM, period_type=PeriodType.CALENDAR))
    client.accounts.set_billing(account, day=17, time_zone="UTC", since="2025-03-10")
    used = ["02-20", "03-05", "03-12", "03-20", "03-28", "04-10", "04-20"]
    assert client.ingest(
        [Event(account, code, 10**n, f"2025-{day}T12:00:00Z") for n, day in enumerate(used)]
    ).ok
    bounds = [f"2025-{month:02}-{day}" for month in range(1, 7) for day in days]
    bills = [
        row for dates in itertools.pairwise(bounds) for row in client.list_billed(code, local_period(*dates))
    ]
    assert sum(row.value.total for row in bills) == 1_111_111
