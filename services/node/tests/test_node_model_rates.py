"""`tallymark rates`. The expected prices are those that the providers publish."""

import http.server
import json
import threading
import tomllib

import pytest
from click.testing import CliRunner

from tallymark_node.main import cli

pytestmark = pytest.mark.ci


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(line, status=0):
        result = CliRunner().invoke(cli, line.split(), catch_exceptions=False)
        assert result.exit_code == status, result.output
        return result.output

    return run


def rates_in(folder, feature="ai"):
    table = tomllib.loads((folder / "tallymark.toml").read_text())["features"][feature]
    return table, {
        draw["metric"].removeprefix(f"{feature}_"): draw.get("rates", {}) for draw in table["draws"]
    }


def test_prices_with_a_markup_become_billionths_of_a_dollar(run, tmp_path):
    output = run("rates gpt-4o-mini claude-haiku-4-5 prod=gpt-4o --markup 30% --budget 2.5")
    table, rates = rates_in(tmp_path)
    assert (table["unit"], table["default"]) == ({"name": "USD", "decimals": 9}, 2.5)
    kinds = ("input", "output", "cache_read", "cache_write", "long_cache_write")
    assert [rates[f"{kind}_tokens"]["claude-haiku-4-5"] for kind in kinds] == [
        1_300,
        6_500,
        130,
        1_625,
        2_600,
    ]
    assert [rates[f"{kind}_tokens"].get("gpt-4o-mini") for kind in kinds] == [195, 780, 98, 195, None]
    assert (rates["input_tokens"]["prod"], rates["web_searches"]["prod"]) == (3_250, 13_000_000)
    assert "gpt-4o-mini: some rates are rounded up" in output
    assert all(draw["otherwise"] >= max(1, *draw["rates"].values()) for draw in table["draws"][:-1])


def test_the_rest_of_a_file_stays(run, tmp_path):
    run("init ai")
    before = (tmp_path / "tallymark.toml").read_text()
    run("rates gpt-4o gpt-4o-mini --feature dollars --budget 5")
    once = (tmp_path / "tallymark.toml").read_text()
    run("rates gpt-4o-mini --feature dollars")
    assert (tmp_path / "tallymark.toml").read_text() == once
    run("rates gpt-4o --feature dollars --markup 100")
    table, rates = rates_in(tmp_path, "dollars")
    assert (table["default"], rates["input_tokens"]["gpt-4o"], rates["input_tokens"]["gpt-4o-mini"]) == (
        5,
        5_000,
        300,
    )
    after = iter((tmp_path / "tallymark.toml").read_text().splitlines())
    assert all(line in after for line in before.splitlines())


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("gpt-4oo", "did you mean 'gpt-4o'"),
        ("gpt-4o --provider opnai", "did you mean 'openai'"),
        ("whisper-1", "isn't priced by its tokens alone"),
        ("tts-1", "isn't priced by its tokens alone"),
        ("--markup 5", "has no rates yet: name its models"),
        ("--latest", "name the models"),
        ("gpt-4o --markup much", "--markup takes a number"),
        ("gpt-4o --markup -100", "must be above -100"),
        ("gpt-4o --budget 1e9", "--budget takes a number"),
        ("gpt-4o --feature credits", "doesn't count billionths of a dollar"),
        ("gpt-4o --feature a/b", "must be 1 to 40 characters"),
    ],
)
def test_a_refusal_names_its_cause_and_changes_nothing(run, tmp_path, arguments, text):
    run("init ai")
    before = (tmp_path / "tallymark.toml").read_text()
    assert text in run(f"rates {arguments}", 2)
    assert (tmp_path / "tallymark.toml").read_text() == before


def test_a_table_from_a_url(run, tmp_path, monkeypatch):
    model = {"id": "new", "match": {"equals": "new"}, "prices": {"input_mtok": 7, "output_mtok": 9}}
    body = json.dumps([{"id": "own", "name": "Own", "api_pattern": "own", "models": [model]}]).encode()

    class Table(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if self.path == "/prices" else 404)
            self.end_headers()
            self.wfile.write(body)

    monkeypatch.setenv("no_proxy", "*")
    with http.server.HTTPServer(("127.0.0.1", 0), Table) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}"
            assert "with --provider: own" in run(f"rates new --table {url}/prices", 2)
            run(f"rates new --provider own --table {url}/prices")
            assert (
                "can't read the price table"
                in CliRunner().invoke(cli, ["rates", "new", "--table", url]).output
            )
        finally:
            server.shutdown()
    assert rates_in(tmp_path)[1]["output_tokens"] == {"new": 9_000, "(reported)": 0}


def test_the_markup_holds_for_later_models(run, tmp_path):
    run("rates gpt-4o-mini --markup 20 --dimension member")
    assert "with a markup of 20%" in run("rates gpt-4o --dimension member")
    assert rates_in(tmp_path)[1]["input_tokens"]["gpt-4o"] == 3_000
    assert "exists without the dimension 'team'" in run("rates gpt-4o --dimension team", 2)
    file = tmp_path / "tallymark.toml"
    file.write_text(file.read_text().replace("\nmarkup", "\n# markup"))
    assert "give --markup" in run("rates gpt-4o", 2)


def test_apply_names_the_rate_that_changes(run, server):
    run("rates gpt-4o-mini claude-haiku-4-5")
    run(f"apply --yes --server {server}")
    run("rates claude-haiku-4-5=claude-sonnet-4-6")
    output = run(f"apply --check --server {server}", 1)
    assert "draws[ai_input_tokens].rates.claude-haiku-4-5: 1000 -> 3000" in output
    assert "gpt-4o-mini" not in output
