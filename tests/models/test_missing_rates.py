"""Usage without a rate is refused or shown, and following the advice gives later calls their rate."""

import json
import re
import shlex
from decimal import Decimal
from pathlib import Path

import httpx
import pytest
import tomlkit
from click.testing import CliRunner
from msgspec import to_builtins

from tallymark.models.counts import Tally
from tallymark.models.requests import read_request
from tallymark.testing import Server
from tallymark_node.main import cli

pytestmark = pytest.mark.ci

FILE = Path("tallymark.toml")
BY_HAND = 7_000  # the rate that the user writes
USAGE = {"prompt_tokens": 1_000, "completion_tokens": 100}


class Shop:
    """Makes model calls through the HTTP API, as a client of one's own would."""

    def __init__(self, server, http):
        self.server, self.http, self.calls = server, http, 0

    def command(self, *words):
        return CliRunner().invoke(
            cli, words, env={"TALLYMARK_SERVER": self.server.address}, catch_exceptions=False
        )

    def call(self, body, answer=(), host=""):
        """Return the dollars of a new customer's call, or the message of its refusal."""
        self.calls += 1
        own = {"account": f"customer-{self.calls}", "feature": "ai", "id": "1"}
        request, tally = read_request("", "", json.dumps(body).encode()).outline, Tally()
        held = self.http.post(
            "/v1/model-calls",
            json=own | {"host": host, "path": "/v1/chat/completions", "request": to_builtins(request)},
        )
        if held.status_code == 400:
            return held.json()["detail"]
        tally.read_body(json.dumps({"usage": USAGE, **dict(answer)}).encode())
        self.settlement = own | {
            "terms": held.json()["terms"],
            "response": to_builtins(tally.outline()),
            "is_whole": True,
        }
        for _ in range(2):  # the first answer was lost
            assert self.settle() == 204
        return self.dollars()

    def settle(self):
        return self.http.post("/v1/model-calls/settle", json=self.settlement).status_code

    def dollars(self):
        found = self.server.client.entitlement(self.settlement["account"], "ai")
        assert found.held == 0
        return Decimal(found.used) / 10**9

    def follow(self, advice):
        document = tomlkit.parse(FILE.read_text())
        draws = document["features"]["ai"]["draws"]
        if found := re.search('add "(.+)" to the rates of (.+) in tallymark.toml', advice):
            for draw in draws:
                if draw["metric"] in found[2].split(", "):
                    draw["rates"][found[1]] = BY_HAND
        elif found := re.search(r"add the sum metric (\w+) with", advice):
            document["metrics"][found[1]] = {"aggregation": "sum", "period": "calendar"}
            draws.append({"metric": found[1], "rate": BY_HAND})
        FILE.write_text(tomlkit.dumps(document))
        for words in (*re.findall("run `tallymark (.+?)`", advice), "apply --yes"):
            done = self.command(*shlex.split(words))
            assert done.exit_code == 0, done.output

    def unrated(self):
        return self.http.get("/v1/revenue").json()["unrated"]


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(cli, ["rates", "gpt-4o", "mine=gpt-4", "--budget", "50"]).exit_code == 0
    with Server(FILE) as server, httpx.Client(base_url=server.url, timeout=60) as http:
        yield Shop(server, http)


def test_the_advice_of_a_refusal_works(shop):
    for body, host, advice, dollars in [
        ({"model": "gpt-4o-2024-05-13"}, "", "run `", "0.0065"),
        ({"model": "openai/gpt-4o-mini"}, "openrouter.ai", "--provider openrouter", "0.00021"),
        ({"model": "gpt-4o", "service_tier": "scale"}, "", 'add "gpt-4o scale"', "0.0077"),
        ({"model": "unheard-of"}, "", 'add "unheard-of"', "0.0077"),
        ({"model": "mine", "web_search_options": {}}, "", "rates of ai_web_searches", "0.036007"),
    ]:
        refusal = shop.call(body, host=host)
        assert advice in refusal
        shop.follow(refusal)
        assert shop.call(body, host=host) == Decimal(dollars)
    assert shop.unrated() == []


def test_large_outlines_are_read_too(shop):
    more = {f"field{number}": 0 for number in range(900)}
    assert shop.call(more | {"model": "gpt-4o"}, {"usage": more | USAGE}) == Decimal("0.0035")


def test_the_revenue_check_shows_usage_without_a_rate_and_its_advice_works(shop):
    for answer, shown, dollars in [
        ({"usage": USAGE | {"holograms": 3}}, ["gpt-4o", "holograms", "3", None], "0.003521"),
        ({"service_tier": "scale"}, ["gpt-4o scale", "calls", "1", "gpt-4o"], "0.0077"),
        ({"model": "gpt-4o-2024-05-13"}, ["gpt-4o-2024-05-13", "calls", "1", "gpt-4o"], "0.0065"),
    ]:
        assert shop.call({"model": "gpt-4o"}, answer) == Decimal("0.0035")
        (row,) = [one for one in shop.unrated() if "has this rate now" not in one["advice"]]
        assert [row[key] for key in ("model", "kind", "count", "billed_as")] == shown
        assert row["accounts"] == [{"account": f"customer-{shop.calls}", "amount": row["count"]}]
        checked = shop.command("check", "revenue", "--api", shop.server.url)
        assert (checked.exit_code, row["advice"] in checked.output) == (1, True)
        shop.follow(row["advice"])
        # A late retry would now have other events.
        assert (shop.settle(), shop.dollars()) == (409, Decimal("0.0035"))
        assert shop.call({"model": "gpt-4o"}, answer) == Decimal(dollars)
    assert [one["account_count"] for one in shop.unrated()] == [1, 1, 1]
    assert shop.command("send", "customer-1", "ai_holograms", "3").exit_code == 0
    assert shop.server.client.entitlement("customer-1", "ai").used == 3_521_000
    for words in (["bills", "show", "customer-1"], ["bills", "export", "current"], ["apply", "--yes"]):
        done = shop.command(*words)
        assert (done.exit_code, "unrated" in done.output) == (0, False), done.output
