"""`tallymark rates`. The expected prices are those that the providers publish."""

import datetime as dt
import http.server
import json
import threading
import tomllib

import pytest
from click.testing import CliRunner

from tallymark_ingest.models.price_table import listing
from tallymark_node.main import cli
from tallymark_protocol.rules.model_calls import KINDS

pytestmark = pytest.mark.ci

NOW = dt.datetime(2027, 1, 1, tzinfo=dt.UTC)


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


def test_display_names_are_written_and_a_users_own_stay(run, tmp_path):
    path = tmp_path / "tallymark.toml"
    run("rates gpt-4o")
    text = path.read_text().replace('"Input tokens"', '"Prompt"').replace('"AI usage"', '"Copilot"')
    path.write_text(text.replace('name = "Output tokens"\n', ""))
    run("rates gpt-4o")
    run("rates gpt-4o --feature chat")
    file = tomllib.loads(path.read_text())
    names = {code: one["name"] for code, one in (file["metrics"] | file["features"]).items()}
    assert [names[code] for code in ("ai", "ai_input_tokens", "ai_output_tokens", "ai_web_searches")] == [
        "Copilot",
        "Prompt",
        "Output tokens",
        "Web searches",
    ]
    assert len(set(names.values())) == len(names)


@pytest.mark.parametrize("markup", ["", "--markup 20"])
def test_the_template_for_ai_gets_the_rates_of_a_new_file(run, tmp_path, markup):
    path = tmp_path / "tallymark.toml"
    run(f"rates gpt-4o {markup} --dimension member --file new.toml")
    assert "tallymark rates" in run("init ai")
    assert "has no rates yet" in run(f"rates {markup}", 2)
    assert "changes from" not in run(f"rates gpt-4o {markup} --budget 2.5")
    file, new = (tomllib.loads(one.read_text()) for one in (path, tmp_path / "new.toml"))
    assert file["metrics"] == new["metrics"]
    assert file["features"]["ai"] == new["features"]["ai"] | {
        "alert_at_percent": [80, 100],
        "alert_below": [2],
    }
    assert [plan["features"]["ai"] for plan in file["plans"].values()][::2] == [2.5, 10]


def test_the_rest_of_a_file_stays(run, tmp_path):
    run("init credits")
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
        ("gemini-2.5-flash --provider aws", "once for each provider"),
        ("whisper-1", "isn't priced by its tokens alone"),
        ("tts-1", "isn't priced by its tokens alone"),
        ("--markup 5", "has no rates yet: name its models"),
        ("qwen-3-coder-480b --provider cerebras", "the table has no price"),
        ("--latest", "name the models"),
        ("gpt-4o --markup much", "--markup takes a number"),
        ("gpt-4o --markup -100", "must be above -100"),
        ("gpt-4o --budget 1e9", "--budget takes a number"),
        ("gpt-4o --feature credits", "doesn't count billionths of a dollar"),
        ("gpt-4o --feature a/b", "must be 1 to 40 characters"),
    ],
)
def test_a_refusal_names_its_cause_and_changes_nothing(run, tmp_path, arguments, text):
    run("init credits")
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


def edit(folder, old, new):
    file = folder / "tallymark.toml"
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new, 1))


def test_regions_media_and_fees(run, tmp_path):
    run("rates claude-haiku-4-5 claude-opus-5 gpt-5.4 gemini-3.5-flash --dimension member")
    assert len(rates_in(tmp_path)[1]) == 8
    run("rates gpt-4.1 gpt-4o-mini-search-preview gemini-2.5-flash-image gemini-embedding-2")
    run("rates sonar sonar-deep-research --provider perplexity")
    rates = rates_in(tmp_path)[1]
    of_input = {
        "claude-opus-5 us": 5_500,
        "claude-opus-5 fast us": 11_000,
        "claude-haiku-4-5 us": None,
        "claude-haiku-4-5 regional": 1_100,
        "gpt-5.4 regional": 2_750,
        "gemini-3.5-flash flex": 750,
        "gemini-3.5-flash priority regional": 2_970,
        "gpt-4.1 regional": None,
    }
    assert {name: rates["input_tokens"].get(name) for name in of_input} == of_input
    assert rates["web_searches"]["gpt-4o-mini-search-preview"] == 25_000_000
    for kind, model, rate in (
        ("preview_searches", "gpt-4.1", 25_000_000),
        ("image_output_tokens", "gemini-2.5-flash-image", 30_000),
        ("video_input_tokens", "gemini-embedding-2", 12_000),
        ("reasoning_tokens", "sonar-deep-research", 3_000),
        ("request_fees", "sonar", 12_000_000),
    ):
        assert {key: one for key, one in rates[kind].items() if " " not in key} == {
            model: rate,
            "(reported)": 0,
        }
    metrics = tomllib.loads((tmp_path / "tallymark.toml").read_text())["metrics"]
    assert all("member" in one["dimensions"] for one in metrics.values())


def test_a_new_markup_applies_to_all_rates_without_drift(run, tmp_path):
    run("rates claude-sonnet-4-6 prod=gpt-4o-mini --markup 30")
    edit(tmp_path, "prod = 195", '"prod scale" = 1000 # by contract\nprod = 195')
    with (tmp_path / "tallymark.toml").open("a") as file:
        file.writelines(
            f'[[features.ai.draws]]\nmetric = "{code}"\nrate = 130\n' for code in ("ai_maps", "gb")
        )
    assert "stay: 'prod scale' of ai_input_tokens" in run("rates prod=gpt-4o-mini")
    before = (tmp_path / "tallymark.toml").read_text()
    assert "# by contract" in before
    for markup in ("12.5", "-33.3", "100"):
        assert "gb: these metrics count no model calls" in run(f"rates --markup {markup}")
    table, rates = rates_in(tmp_path)
    assert (table["markup"], rates["output_tokens"]["claude-sonnet-4-6"]) == (100, 30_000)
    assert (rates["cache_read_tokens"]["prod"], rates["input_tokens"]["prod scale"]) == (150, 1_539)
    plain = {draw["metric"]: draw["rate"] for draw in table["draws"] if "rate" in draw}
    assert plain == {"gb": 130, "ai_maps": 200}
    assert {"metric": "ai_reported_cost", "by": "priced_as", "otherwise": 1} in table["draws"]
    run("rates --markup 30")
    assert (tmp_path / "tallymark.toml").read_text() == before


def test_a_free_model(run, tmp_path):
    run("rates deepseek/deepseek-r1:free --provider openrouter")
    assert rates_in(tmp_path)[1]["output_tokens"]["deepseek/deepseek-r1:free"] == 0


def test_an_alias_loses_the_rates_of_its_former_model(run, tmp_path):
    run("rates prod=gpt-5.4")
    run("rates prod=gpt-4")
    rates = rates_in(tmp_path)[1]
    assert ([*rates["input_tokens"]], [*rates["web_searches"]]) == (["(reported)", "prod"], ["(reported)"])


@pytest.mark.long
def test_a_markup_that_is_edited_in_a_pulled_file(run, tmp_path, server):
    apply = f"apply --yes --server {server}"
    run("rates gpt-4o-mini --feature edited --markup 12.5")
    run(apply)
    (tmp_path / "tallymark.toml").write_text(run(f"definitions pull - --server {server}"))
    run(f"apply --check --server {server}")
    edit(tmp_path, "markup = 12.5", "markup = 100")
    assert "its rates include 12.5%: run `tallymark rates --feature edited`" in run(apply, 2)
    run("rates --feature edited")
    assert rates_in(tmp_path, "edited")[1]["cache_read_tokens"]["gpt-4o-mini"] == 150
    run(apply)
    edit(tmp_path, "markup = 100", "")
    run("rates gpt-4o --feature edited")
    table, rates = rates_in(tmp_path, "edited")
    assert ("markup" in table, rates["input_tokens"]["gpt-4o"]) == (False, 5_000)


def test_a_file_of_the_first_release_is_warned_about_and_mended(run, tmp_path, server):
    text = '[features.old]\nunit = { name = "USD", decimals = 9 } # `tallymark rates` adds a markup of 20%\n'
    for kind in KINDS:
        by = "model" if "searches" in kind else "priced_as"
        text += f'[[features.old.draws]]\nmetric = "old_{kind}"\nby = "{by}"\notherwise = 3000\n'
        text += "rates = { gpt-4o = 3000, gpt-4o-mini = 150 }\n" * (kind == "input_tokens")
    for kind in KINDS:
        text += (
            f'[metrics.old_{kind}]\naggregation = "sum"\ndimensions = ["model", {{ key = "priced_as" }}]\n'
        )
    (tmp_path / "tallymark.toml").write_text(text)
    assert "run `tallymark rates --feature old`" in run(f"apply --yes --server {server}")
    assert run("rates --feature old").startswith("gpt-4o-mini: the price table doesn't confirm")
    assert "tallymark rates" not in run(f"apply --yes --server {server}")
    table, rates = rates_in(tmp_path, "old")
    assert (table["markup"], rates["input_tokens"]["gpt-4o"]) == (20, 3_000)


@pytest.mark.parametrize(
    ("model", "host", "provider"),
    [
        ("gpt-4o", "api.openai.com", ""),
        ("gpt-4o", "acme.openai.azure.com", "azure"),
        ("openai/gpt-4o", "localhost", "openrouter"),
        ("us.anthropic.claude-sonnet-4-6", "", ""),
        ("sonar", "", "perplexity"),
    ],
)
def test_a_listing_is_what_the_command_writes(run, tmp_path, model, host, provider):
    found = listing(model, host, NOW)
    assert found.provider == provider
    run(f"rates {model}" + f" --provider {provider}" * bool(provider))
    assert rates_in(tmp_path)[1]["input_tokens"][model] == found.dollars["input_tokens"][""] * 10**9


def test_models_without_a_listing():
    for model in ("", "own", "whisper-1", "gpt-4o x", "a=gpt-4o", "\ud800", "claude-opus-4-6" + "-" * 240):
        assert listing(model, "", NOW) is None
