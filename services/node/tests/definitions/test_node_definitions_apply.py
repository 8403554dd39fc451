"""`tallymark init`, `apply`, `pull` and `dev --apply` against a server. Each test has an empty server."""

import asyncio
import json
import re
import socket
import subprocess
import sys
import tomllib
from pathlib import Path

import jsonschema
import pytest
from click.testing import CliRunner

from tallymark import AggType, AsyncClient, Cap, Client, Event, InvalidRequestError, Plan, internal
from tallymark.cluster.webhooks import secret_of
from tallymark_node import dev
from tallymark_node.cli.definitions import commands
from tallymark_node.cli.definitions.commands import TEMPLATES
from tallymark_node.cli.definitions.file import DefinitionsFile
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol import limits
from tallymark_protocol.errors import ErrorCode
from tallymark_protocol.periods.boundaries import ALL_TIME

pytestmark = pytest.mark.ci

FILE = Path("tallymark.toml")
# Nothing is posted: these tests store no usage of the senders' metric, and raise no alert.
OUTLETS = """
[metrics.quiet]
[senders.usage]
metric = "quiet"
url = "{url}/usage"
accounts = ["acme", 7]
[senders.overage]
metric = "tallymark.overage.api"
url = "{url}/overage"
secret_env = "TOKEN"
[webhooks.app]
url = "{url}/alerts"
metrics = ["quiet"]
secret_env = "HOOK_SECRET"
"""


@pytest.fixture
async def address(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with dev.running(
        Settings(port=0, data_dir=str(tmp_path / "data"), webhook_allow_private=True)
    ) as node:
        yield node.address


@pytest.fixture
async def client(address):
    async with AsyncClient(address) as client:
        yield client


@pytest.fixture
def run(address):
    async def run(line, status=0):
        result = await asyncio.to_thread(
            CliRunner().invoke, cli, [*line.split(), "--server", address], catch_exceptions=False
        )
        assert result.exit_code == status, result.output
        return result.output

    return run


@pytest.fixture
def url():
    """Return a URL whose port this test holds."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{held.getsockname()[1]}"


def read(path=FILE):
    return Path(path).read_text()


def write(text):
    FILE.write_text(text)


def edit(old, new):
    assert old in read()
    write(read().replace(old, new))


@pytest.mark.parametrize("template", TEMPLATES)
async def test_a_template_is_applied_once(run, client, template):
    await run(f"init {template}")
    assert "already exists" in await run("init", status=2)
    assert "definitions" in json.loads(read("tallymark.schema.json"))
    assert "+ create plan free" in await run("apply --check", status=1)
    assert "--yes" in await run("apply", status=2)
    assert await client.metrics.list() == []
    await run("apply --yes")
    assert "no changes" in await run("apply")
    assert "--force" in await run("pull", status=2)
    await run("pull --force")
    assert json.loads(await run("apply --check --json")) == {
        "changes": [],
        "applied": False,
        "what_if": [],
        "leaks": [],
    }
    write("")
    assert "keep plan free" in await run("apply --yes")
    assert "no changes" in await run("apply --check")


async def test_a_changed_plan_is_a_version_and_what_is_used_stays(run, client):
    await run("init")
    await run("apply --yes")
    await client.subscribe("acme", "pro")
    await run("send acme calls 1 --take")
    edit("50_000", "80_000")
    edit("[80, 100]", "[90]")
    shown = await run("apply --yes")
    assert "1 subscriber keeps an earlier version until you run `tallymark plans migrate pro`" in shown
    assert "update feature api: 1 account with usage" in shown
    assert (await client.entitlement("acme", "api")).left == 49_999

    write("[plans.basic]\ndefault = true\nfeatures.api = 5")
    shown = await run("apply --yes")
    assert "keep plan pro, which the file lacks: it has 1 subscriber" in shown
    assert "keep metric calls, which the file lacks: it has the usage of 1 account" in shown
    assert [plan.code for plan in await client.plans.list()] == ["basic", "credits", "pro"]
    assert (await client.entitlement("zoo", "api")).left == 5


async def test_old_usage_of_every_aggregation_keeps_its_metric(run, client):
    names = [kind.name.lower() for kind in AggType]
    tables = (
        f'[metrics.{name}]\naggregation = "{name}"\n' + 'time_unit = "hour"\n' * (name == "time_sum")
        for name in names
    )
    write("".join(tables) + "[metrics.unused]\n[metrics.voided]\n[features.sso]\n")
    await run("apply --yes")
    for name in names:
        await run(f"send acme {name} {'5' * (name != 'count')} --time 2021-03-04")
    await run("send acme voided --id a")
    await run("corrections void acme voided --id a --yes")
    await client.grant("acme", "sso", None)
    write("")
    assert re.findall("delete .*", await run("apply --yes")) == ["delete metric unused"]


async def test_a_refusal_is_found_before_anything_changes(run, client):
    await run("init")
    await run("apply --yes")
    edit("[plans.pro]", '[metrics.more]\n[plans.pro]\ngroup = "other"')
    assert re.search(
        r"tallymark.toml:\d+: plans.pro: the kind and the group", await run("apply --yes", status=2)
    )
    assert "more" not in [metric.code for metric in await client.metrics.list()]


async def test_unused_definitions_are_renamed_and_sources_come_first(run, client):
    text = """
[metrics.copy]
source.metric = "calls"
[metrics.calls]
[features.{0}]
draws = ["calls"]
[plans.{0}]
default = true
stripe_prices = ["p"]
features.{0} = 5
"""
    for code in ("old", "new"):
        write(text.format(code))
        await run("apply --yes")
    assert [*await client.entitlements("acme")] == ["new"]
    edit('source.metric = "calls"', "")
    await run("apply --yes")
    assert "no changes" in await run("apply --check")


async def test_senders_and_webhooks_take_secrets_from_the_environment(run, client, url, monkeypatch):
    await run("init")
    write(read() + OUTLETS.format(url=url))
    assert "TOKEN is not set" in await run("apply --yes", status=2)
    assert await client.metrics.list() == []
    secrets = {"TOKEN": "token-1", "HOOK_SECRET": secret_of(bytes(32))}
    for name, secret in secrets.items():
        monkeypatch.setenv(name, secret)
    shown = await run("apply --yes")
    edit('metrics = ["quiet"]', 'metrics = ["quiet", "calls"]')
    edit('metric = "quiet"', 'metric = "quiet"\nreport_time = "start"')
    shown += await run("apply --yes")
    assert [hook.metric_codes for hook in await client.webhooks.list()] == [["calls", "quiet"]]
    assert sorted(sender.report_time for sender in await client.senders.list()) == ["end", "start"]
    assert "no changes" in await run("apply --check")

    pulled = await run("pull -")
    assert not any(secret in shown + pulled for secret in secrets.values())
    write(pulled)
    assert await run("apply") == "no changes: the server has everything in tallymark.toml\n"
    write("")
    await run("apply --yes")
    assert (len(await client.senders.list()), len(await client.webhooks.list())) == (2, 1)


async def test_a_senders_late_can_be_stated_changed_and_removed(run, client, url, monkeypatch):
    monkeypatch.setenv("TOKEN", "sk_test_1")
    text = f'[metrics.m]\n[senders.s]\nmetric = "m"\nurl = "{url}"\nsecret_env = "TOKEN"\n'
    write(f'{text}late = "list"')
    assert "knows no invoices" in await run("apply --yes", status=2)
    for late in ("next_invoice", "list", None):
        write(f'{text}kind = "stripe"\n' + (f'late = "{late}"' if late else ""))
        await run("apply --yes")
        assert [sender.late for sender in await client.senders.list()] == [late]
        write(await run("pull -"))
        assert "no changes" in await run("apply --check")


BEFORE = """\
[metrics.gb]
aggregation = "sum"
[features.disk]
draws = ["gb"]
[features.sso]
[plans.pro]
default = true
features.sso = true
stripe_prices = ["a"]
"""


def repeated(table, count):
    return "".join(table.format(number) for number in range(count))


def refused_files(url):
    """Yield the tables that the server refuses after BEFORE, each with the error's end."""
    sender = f'[senders.s{{0}}]\nmetric = "first"\nurl = "{url}"\nname = "{{0}}"\n'
    yield repeated("[features.f{}]\n", limits.FEATURES_MAX), f"at most {limits.FEATURES_MAX} features"
    yield repeated(sender, limits.SENDERS_MAX + 1), "senders already"
    copies = repeated('[metrics.c{}]\nsource.metric = "first"\n', limits.SOURCE_METRICS_MAX + 1)
    yield copies, "count the events of 'first' already"
    yield '[metrics.c]\nsource.metric = "frist"', ":11: metrics.c: there is no metric 'frist'"
    yield '[features.other]\ndraws = ["gb"]', "features.other: the metric 'gb' draws on the feature 'disk'"
    yield '[plans.max]\nstripe_prices = ["a"]', "plans.max: the Stripe price 'a' belongs to the plan 'pro'"
    yield (
        "[plans.max]\ndefault = true\nfeatures.sso = true",
        ":11: plans.max: 'pro' is the default plan already",
    )
    soft = '[plans.max]\nfeatures.sso = { amount = 1, limit = "soft" }'
    yield soft, "plans.max: no metric draws on the feature 'sso'"
    yield sender.format(1).replace('"1"', f'"{"x" * 999}"'), ":13: senders.s1: a sender's name has at most"
    peak = '[metrics.peak]\naggregation = "max"\n' + sender.format(1).replace("first", "peak")
    yield peak, "senders.s1: metric 'peak' is a MAX"
    yield sender.format(1) + 'accounts = [""]', "senders.s1: an account's name"
    dollars = '[features.ai]\ndraws = ["first"]\nunit = { name = "USD", decimals = 9 }\n'
    overage = sender.format(1).replace("first", "tallymark.overage.ai")
    yield f'{dollars}{overage}kind = "stripe"\nsecret_env = "SECRET"', "set in_units"
    hook = '[webhooks.w]\nsecret_env = "SECRET"\nurl = "%s"\n'
    yield hook % "example.com", "webhooks.w: a webhook's URL begins with"
    yield hook % url + f'description = "{"x" * 5000}"', ":13: webhooks.w: a webhook's description"
    yield hook % url + f'description = "{"x" * 9999}"', ":13: webhooks.w: `calls.description` has 9999"


async def test_a_file_with_too_many_plans_changes_nothing(run, client):
    write(BEFORE + repeated("[plans.p{}]\n", limits.PLANS_MAX))
    assert ":209: plans.p199: a cluster has at most 200 plans" in await run("apply --yes", status=2)
    assert (await client.metrics.list(), await client.plans.list()) == ([], [])


@pytest.mark.long
async def test_a_file_that_the_server_would_refuse_changes_nothing(run, client, url, monkeypatch):
    monkeypatch.setenv("SECRET", secret_of(bytes(32)))
    write(BEFORE)
    await run("apply --yes")
    stored = await run("pull -"), await client.metrics.list()
    for tables, reason in refused_files(url):
        write(f"{BEFORE}{tables}\n[metrics.first]")
        assert reason in await run("apply --yes", status=2)
    assert reason in await run("apply --check", status=2)
    write("[metrics.first]\n" + BEFORE.replace('"sum"', '"count"'))
    assert ":3: metrics.gb: aggregation of a metric can't change" in await run("apply --yes", status=2)
    assert (await run("pull -"), await client.metrics.list()) == stored
    await client.ingest(Event("acme", "gb", 5))  # no store waits for a revision of the preview
    assert (await client.query("acme", "gb", ALL_TIME)).total == 5


async def test_a_server_that_starts_with_a_refused_file_applies_none_of_it(tmp_path, url, monkeypatch):
    monkeypatch.setenv("SECRET", secret_of(bytes(32)))
    text = f'{BEFORE}[webhooks.w]\nsecret_env = "SECRET"\nurl = "{url}"'
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path))) as node,
        AsyncClient(node.address) as client,
    ):
        with pytest.raises(InvalidRequestError, match=r"t.toml:10: webhooks.w: the address .* is not public"):
            await commands.apply_at_start(client, DefinitionsFile("t.toml", text.encode()), print)
        assert await client.metrics.list() == []


async def test_a_change_after_the_check_says_how_far_apply_came(run, monkeypatch):
    async def after_another_change(client, *arguments):
        await client.plans.create(Plan("pro"))
        await make_all(client, *arguments)

    make_all = commands._make_all
    monkeypatch.setattr(commands, "_make_all", after_another_change)
    write(BEFORE)
    shown = await run("apply --yes", status=1)
    assert "tallymark.toml:6: plans.pro: " in shown
    assert "made 3 of 4 changes" in shown


async def test_a_server_without_previews_gets_the_file_after_a_warning(run, client, monkeypatch):
    async def too_old(*_):
        raise InvalidRequestError("the server is too old", code=ErrorCode.UNSUPPORTED_VERSION)

    monkeypatch.setattr(internal, "call_new", too_old)
    write(BEFORE)
    assert "too old to check a whole file" in await run("apply --yes")
    assert [plan.code for plan in await client.plans.list()] == ["pro"]


@pytest.mark.parametrize("processes", ["1", "2"])
def test_dev_applies_a_file_before_it_is_ready(tmp_path, monkeypatch, processes):
    monkeypatch.chdir(tmp_path)
    CliRunner().invoke(cli, ["init"])
    command = [sys.executable, "-m", "tallymark_node.main", "dev", "--port", "0", "--processes", processes]
    with subprocess.Popen([*command, "--apply", FILE], stdout=subprocess.PIPE, text=True) as server:
        try:
            with Client(re.search(r"^ready gateway=(\S+)", server.stdout.readline())[1]) as client:
                assert client.entitlement("acme", "api").left == 1000
        finally:
            server.terminate()
    assert server.returncode == 0


async def test_caps_are_applied_compared_and_pulled(run, client):
    text = """
[metrics.gb]
aggregation = "sum"
decimals = 1
[features.disk]
draws = ["gb"]
[[features.disk.caps]]
code = "member"
amount = 1.5
every = "hour"
per = "teamMember"
amounts = { bigBoss = "unlimited", "ann@example.com" = 3, code = 4 }
[plans.pro]
features.disk.amount = "unlimited"
features.disk.caps = [{ code = "fast", amount = 7, every = "week", where = { diskType = "unlimited" } }]
"""
    write(text)
    await run("apply --yes")
    amounts = {"bigBoss": None, "ann@example.com": 30, "code": 40}
    assert (await client.features.get("disk")).caps == [
        Cap("member", 15, "hour", per="teamMember", amounts=amounts)
    ]
    assert (await client.plans.get("pro")).features["disk"].caps == [
        Cap("fast", 70, "week", where={"diskType": "unlimited"})
    ]
    await run("pull --force")
    assert "no changes" in await run("apply --check")
    for valid in (text, read("tallymark.toml")):
        jsonschema.Draft7Validator(json.loads(read("tallymark.schema.json"))).validate(tomllib.loads(valid))
    write(text.replace("amount = 7", "amount = 8").replace("1.5", "2"))
    shown = await run("apply --check", status=1)
    assert "features.disk.caps[fast]: { amount = 7," in shown
    assert "the caps change immediately" in shown
    for mistake, said in (
        (("per =", "pre ="), ":11: features.disk.caps[0].pre"),
        (('"week"', '"year"'), "every must be like"),
    ):
        write(text.replace(*mistake))
        assert said in await run("apply --check", status=2)


async def test_a_plans_term_is_applied_compared_and_pulled(run, client):
    write('[plans.pro]\nterm = "year"\n')
    await run("apply --yes")
    await run("pull --force")
    edit('term = "year"', 'term = "month"')
    assert "term" in await run("apply --yes")
    assert [one.term for one in await client.plans.versions("pro")] == ["year", "month"]
