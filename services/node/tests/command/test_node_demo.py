"""`tallymark demo` with its made-up service, and the choice between that and a git history."""

import contextlib
import os
import pty
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from tallymark import AsyncClient, InvalidRequestError, MetricSchema
from tallymark_node import dev
from tallymark_node.cli import serve
from tallymark_node.cli.demo import assistant, git_history, service
from tallymark_node.cli.demo.made_up_usage import ACCOUNTS, CALLS, DAY_NS, TOKENS
from tallymark_node.cli.demo.service import FEATURE, FREE, PAID
from tallymark_node.config import Settings
from tallymark_node.main import cli
from tallymark_protocol.periods.boundaries import ALL_TIME, month_of
from tallymark_protocol.periods.zones import UTC

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[4]
DEMO = [sys.executable, "-m", "tallymark_node.main", "demo"]


@pytest.fixture
async def client(tmp_path):
    """Return a client of an empty server."""
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path))) as node,
        AsyncClient(node.address) as found,
    ):
        yield found


def test_the_demo_needs_no_git_and_its_suggested_commands_run(tmp_path):
    """In a terminal the server stays up until Ctrl-C."""
    ours, theirs = pty.openpty()
    environment = {**os.environ, "PATH": str(tmp_path), "TERM": "dumb"}
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    demo = [*DEMO, "--api-port", str(port)]
    with subprocess.Popen(demo, stdin=theirs, stdout=theirs, cwd=tmp_path, env=environment) as process:
        os.close(theirs)
        try:
            shown = b""
            while b"until Ctrl-C" not in shown:
                shown += os.read(ours, 65_536)
            text = shown.decode()
            for words in (
                "are made up",
                "For the invoices of",
                "a hard limit refuses",
                "thresholds were crossed",
                f"http://127.0.0.1:{port}/#/",
            ):
                assert words in text
            commands = re.findall(r"^  tallymark (.*)\r$", text, re.MULTILINE)
            assert len(commands) == 6
            for command in commands:
                with contextlib.chdir(tmp_path):
                    result = CliRunner().invoke(cli, shlex.split(command))
                assert result.exit_code == 0, (command, result.output)
            process.send_signal(signal.SIGINT)
            assert process.wait() == 0
        finally:
            process.kill()
            os.close(ours)


@pytest.mark.parametrize("is_first_instant", [False, True])
async def test_the_last_month_has_overage_refusals_and_alerts(client, is_first_instant):
    """The running month may have just begun.

    Usage from before the plans is no overage, and a free account has none.
    """
    month = month_of(time.time_ns(), UTC)
    await service.fill(client, month.start_ns if is_first_instant else time.time_ns())
    last = month_of(month.start_ns - 1, UTC)
    overage = 0
    for account in ACCOUNTS:
        tokens = (await client.query(account, TOKENS, last)).total
        usage = await client.entitlement(account, FEATURE, period=last)
        included = min(tokens, PAID.get(account, FREE).tokens)
        assert (usage.included, usage.over) == (included, tokens - included)
        assert account in PAID or not usage.over
        overage += usage.over
    assert overage > 0
    assert (await client.query(None, f"tallymark.overage.{FEATURE}", (0, last.start_ns))).total == 0
    assert any([(await client.refusals(account, FEATURE)).count for account in ACCOUNTS])
    dollars = [await client.entitlement(account, assistant.CODE, period=last) for account in ACCOUNTS]
    assert all(one.used > assistant.DOLLAR for one in dollars)
    assert set() < {account for account, one in zip(ACCOUNTS, dollars, strict=True) if one.over} <= set(PAID)
    assert dollars[6].included > 10 * assistant.DOLLAR  # a free account with a top-up
    alerts = await client.list_alerts()
    assert "budget" in {alert.threshold_code for alert in alerts}
    assert all(alert.value_at_cross for alert in alerts if alert.threshold_code != "pace")


async def test_a_later_run_on_the_same_data_adds_only_the_new_days(client):
    """Each account has one event of calls a day."""
    now_ns = time.time_ns()
    counts = []
    for at in (now_ns - 2 * DAY_NS, now_ns, now_ns):
        await service.fill(client, at)
        counts.append((await client.query(None, CALLS, ALL_TIME)).count)
    assert counts[1:] == [counts[0] + 2 * len(ACCOUNTS)] * 2


async def test_made_up_usage_is_not_mixed_with_real_usage(client):
    """The data of `demo --git` is no real usage."""
    for code in (git_history.COUNT, TOKENS):
        await client.metrics.create(MetricSchema(code=code))
    with pytest.raises(InvalidRequestError, match="other metrics, such as tokens"):
        await service.fill(client, time.time_ns())
    assert len(await client.metrics.list()) == 2
    await client.metrics.delete(TOKENS)
    await service.fill(client, time.time_ns())


@pytest.mark.parametrize(
    ("arguments", "paths"),
    [
        ([], []),
        (["--git"], [Path()]),
        (["--git", "--port", "0"], [Path()]),
        (["--git", "there"], [Path("there")]),
        (["--limit", "5"], [None]),
    ],
)
def test_options_of_a_history_choose_a_repository(monkeypatch, arguments, paths):
    """None stands for Tallymark's own repository."""
    asked = []
    monkeypatch.setattr(git_history, "repository", asked.append)
    monkeypatch.setattr(serve, "run_server", lambda *_: None)
    assert CliRunner().invoke(cli, ["demo", *arguments]).exit_code == 0
    assert asked == paths


def test_no_page_or_error_installs_tallymark_by_its_name():
    """No package index has Tallymark, so a command has to name a folder or a file."""
    advice = r"""(pip3?|pipx|npm|uv) (install|add|i) (-[^ ]+ )*['"]?tallymark([^-/]|$)"""
    found = subprocess.run(["git", "grep", "-nE", advice], cwd=ROOT, capture_output=True, text=True)
    assert (found.stdout, found.stderr) == ("", "")
