"""`tallymark alerts` lists and follows alerts, and `tallymark webhooks` manages webhooks."""

import asyncio
import json
import os
import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from tallymark import AlertThreshold, AsyncClient, Event, MetricSchema
from tallymark_node import dev
from tallymark_node.config import Settings


class Following:
    """A running `tallymark alerts --follow`."""

    def __init__(self, process):
        self.process = process

    async def line(self):
        """Return the next line of standard output."""
        async with asyncio.timeout(30):
            return (await self.process.stdout.readline()).decode()

    async def end(self, kind=signal.SIGINT):
        """Send a signal; return the exit status and the rest of both outputs."""
        self.process.send_signal(kind)
        return await self.wait()

    async def wait(self):
        """Wait for the end; return the exit status and the rest of both outputs."""
        async with asyncio.timeout(30):
            out, err = await self.process.communicate()
        return self.process.returncode, out.decode(), err.decode()


@asynccontextmanager
async def following(server, *arguments, file):
    """Follow alerts in another process. The offsets file says when the subscription has begun."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "tallymark_node.main", "alerts", "--follow", "--since", str(file), *map(str, arguments)),
        env=os.environ | {"TALLYMARK_SERVER": server, "COLUMNS": "80"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(30):
            # Another process writes it.
            while not file.exists() and process.returncode is None:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        yield Following(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def raise_alerts(server, code, *accounts):
    """Make each account cross the metric's threshold of 1."""
    async with AsyncClient([server]) as client:
        schema = MetricSchema(
            code=code, thresholds=[AlertThreshold(code="each", value=1, recurring=True)], time_zone="UTC"
        )
        if code not in [found.code for found in await client.metrics.list()]:
            await client.metrics.create(schema)
        for account in accounts:
            assert (await client.ingest(Event(account, code))).ok


@pytest.mark.long
@pytest.mark.parametrize("kind", [signal.SIGINT, signal.SIGTERM])
async def test_follow_resumes_from_its_offsets_file(server, tmp_path, kind):
    """The command prints alerts as they are raised.

    The next run also prints the alerts raised between both runs, once.
    """
    code = f"followed_{kind.name}"
    file = tmp_path / "offsets.json"
    await raise_alerts(server, code, 1)
    async with following(server, "--json", "--metric", code, file=file) as follow:
        await raise_alerts(server, code, 2)
        first = json.loads(await follow.line())
        assert (first["account_id"], first["metric"], first["threshold"]) == (2, code, "each")
        await raise_alerts(server, code, 3)
        assert json.loads(await follow.line())["account_id"] == 3
        status, out, err = await follow.end(kind)
        assert (status, out, err) == (0, "", "")
    await raise_alerts(server, code, 4, 5)
    async with following(server, "--json", "--metric", code, "--limit", 2, file=file) as follow:
        status, out, err = await follow.wait()
        assert (status, err) == (0, "")
        # Alerts are in order within a partition only.
        assert {json.loads(line)["account_id"] for line in out.splitlines()} == {4, 5}
    async with following(server, 6, "--metric", code, file=file) as follow:
        await raise_alerts(server, code, 7, 6)
        line = await follow.line()
        assert f" UTC  account 6  {code}  each (1)  total 1  " in line
        assert (await follow.end())[0] == 0


@pytest.mark.ci
async def test_follow_ends_when_its_output_is_closed(server, tmp_path):
    """The exit status is 0, as behind `| head -1`. An unknown metric is an error."""
    async with following(server, "--metric", "x", file=tmp_path / "never") as refused:
        status, _, err = await refused.wait()
        assert (status, "no metric has the code 'x'" in err) == (1, True)
    await raise_alerts(server, "piped")
    async with following(server, "--metric", "piped", file=tmp_path / "offsets") as follow:
        follow.process.stdout._transport.close()
        await raise_alerts(server, "piped", 1, 2, 3)
        async with asyncio.timeout(30):
            assert await follow.process.wait() == 0


@pytest.mark.long
async def test_follow_outlives_a_restart_of_the_server(tmp_path):
    """The command says on standard error that it waits, and goes on with the next alert."""
    settings = Settings(port=0, data_dir=str(tmp_path / "data"))
    async with AsyncExitStack() as stack:
        async with dev.running(settings) as node:
            server = node.address
            await raise_alerts(server, "outlived")
            file = tmp_path / "offsets"
            follow = await stack.enter_async_context(following(server, "--json", file=file))
            await raise_alerts(server, "outlived", 1)
            assert json.loads(await follow.line())["account_id"] == 1
        async with asyncio.timeout(30):
            assert (await follow.process.stderr.readline()).decode().startswith("waiting: ")
        settings = Settings(port=int(server.rpartition(":")[2]), data_dir=settings.data_dir)
        async with dev.running(settings):
            await raise_alerts(server, "outlived", 2)
            assert json.loads(await follow.line())["account_id"] == 2
            status, out, err = await follow.end()
            assert (status, out) == (0, "")
            assert err.endswith("resumed\n")


def test_alerts_lists_a_range_of_time(tally, server):
    """`--from` and `--to` choose alerts by the time at which they were raised."""
    asyncio.run(raise_alerts(server, "by_time", 1, 2))
    found = json.loads(tally("alerts", "--metric", "by_time", "--json").stdout)
    assert {alert["account_id"] for alert in found} == {1, 2}
    assert {alert["position"] for alert in found} <= set(range(100))
    for arguments, count in (
        (("--from", "2026-01-01"), 2),
        (("--to", "2026-01-01"), 0),
        (("--from", "2026-01-01", "--to", "2200-01-01"), 2),
        (("--from", "2200-01-01"), 0),
    ):
        shown = tally("alerts", "--metric", "by_time", *arguments, "--json").stdout
        assert len(json.loads(shown)) == count


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--follow", "--from", "2026-01-01"), "takes no --from or --to"),
        (("--since", "FILE"), "requires --follow"),
        (("--from", "2026-01-02", "--to", "2026-01-01"), "is before"),
        (("--follow", "--since", "FILE"), "contains no valid offsets"),
        (("--follow", "--since", "."), "directory"),
        (("--follow", "--since", "/no/such/folder/offsets"), "can't write"),
        (("--limit", "0"), "--limit"),
    ],
)
def test_bad_options_of_alerts_are_refused(tally, tmp_path, arguments, words):
    """The error is a sentence, and the exit status is 2."""
    file = tmp_path / "offsets"
    file.write_text('{"0": "seven"}')
    given = [str(file) if argument == "FILE" else argument for argument in arguments]
    assert words in tally("alerts", *given, status=2).stderr


def test_a_webhook_is_created_listed_redelivered_and_deleted(tally):
    """The command shows the webhook's secret once, when it creates the webhook."""
    assert "no webhooks yet" in tally("webhooks", "list").stdout
    made = json.loads(
        tally(
            *(
                "webhooks",
                "create",
                "https://example.com/alerts",
                "--account",
                7,
                "--metric",
                "b",
                "--metric",
                "a",
            ),
            *("--description", "the bell", "--json"),
        ).stdout
    )
    assert made["secret"].startswith("whsec_")
    assert (made["account_ids"], made["metric_codes"], made["description"]) == ([7], ["a", "b"], "the bell")
    (listed,) = json.loads(tally("webhooks", "list", "--json").stdout)
    assert listed["id"] == made["id"]
    assert "secret" not in listed
    shown = tally("webhooks", "list").stdout
    assert "https://example.com/alerts" in shown
    assert "a, b" in shown
    assert "no dead letters" in tally("webhooks", "dead-letters", made["id"]).stdout
    assert json.loads(tally("webhooks", "dead-letters", made["id"], "--json").stdout) == []
    assert "0 pending, 0 dead" in tally("webhooks", "redeliver", made["id"]).stdout
    assert "deleted webhook" in tally("webhooks", "delete", made["id"], "--yes").stdout
    assert json.loads(tally("webhooks", "list", "--json").stdout) == []
    assert tally("webhooks", "delete", made["id"], "--yes", status=1).stderr.startswith(
        "error: no webhook has the id"
    )
    assert "whsec_" in tally("webhooks", "create", "https://example.com/b").stdout


@pytest.mark.parametrize(
    "arguments",
    [
        ("ftp://example.com",),
        ("example.com",),
        ("https://user@example.com/",),
        ("https://example.com", "--secret", "mine"),
        ("https://example.com", "--metric", "a b"),
        ("https://example.com", "--account", "-1"),
    ],
)
def test_a_webhook_with_bad_options_is_refused(tally, arguments):
    """The URL, secret, metric or account can't be valid."""
    assert (
        "Error" in (stderr := tally("webhooks", "create", *arguments, status=2).stderr) or "error: " in stderr
    )
