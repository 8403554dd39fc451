"""The Files screen can answer each question about a file, and its preview names the rows that won't be
stored.
"""

import datetime as dt
import json

import pytest

from tallymark import AggType, AsyncClient, MetricSchema, PeriodType
from tallymark_node import dev
from tallymark_node.config import Settings
from tallymark_protocol.periods.boundaries import ALL_TIME
from tallymark_runtime.system.clock import RealClock

from .browser import browser

pytestmark = pytest.mark.ci


@pytest.fixture
async def screen(tmp_path):
    """Return a client, and a tab with the Files screen."""
    async with (
        dev.running(Settings(port=0, data_dir=str(tmp_path / "data"))) as node,
        AsyncClient(node.address) as client,
        browser() as page,
    ):
        await page.go(f"http://{node.api_address}/#/files")
        yield client, page
        assert [error for error in page.errors if "status of 4" not in error] == []  # questions and refusals


async def drop(page, name, *rows):
    await page.run(f"""{{ const dataTransfer = new DataTransfer();
        dataTransfer.items.add(new File([{json.dumps(chr(10).join(rows))}], {json.dumps(name)}));
        document.querySelector(".drop")
          .dispatchEvent(new DragEvent("drop", {{ dataTransfer, cancelable: true }})); }}""")


async def press(page, text):
    await page.text_with(text)
    await page.click(text)


async def test_a_file_without_a_column_of_accounts_is_loaded(screen):
    """For one account that somebody types, or with each column as an account."""
    client, page = screen
    await drop(page, "one.csv", "day,calls", "2025-04-01,5", "2025-04-02,6")
    await page.text_with("Use this account")
    await page.fill("one_account", "kiwi")
    await page.click("Use this account")
    await press(page, "Count 2 events")
    await page.text_with("The file counts")
    assert (await client.query("kiwi", "calls", ALL_TIME)).total == 11
    await drop(page, "wide.csv", "day,kiwi,lime", "2025-04-01,5,7")
    await press(page, "each column is an account: kiwi, lime")
    await press(page, "Count 2 events")
    await page.text_with("The file counts")
    assert (await client.query("lime", "wide", ALL_TIME)).total == 7


@pytest.mark.long
async def test_conditions_are_chosen_typed_and_removed(screen):
    """A condition that keeps no row can be taken back."""
    client, page = screen
    jobs = {"a": "kiwi", "a.1": "kiwi", "b": "lime", "c": "fig", "d": "date", "e": "pear"}
    rows = [f"{job},{name},2025-04-01,5" for job, name in jobs.items()]
    await drop(page, "jobs.csv", "job_id,customer,day,calls", *rows)
    await press(page, "job_id=*: every row counts")
    await page.text_with("1 event is identical to an earlier event")
    await press(page, "Remove job_id=*")
    await press(page, "job_id!=*.*: only rows without '.' in job_id count")
    for condition, shown in (("customer=plum", "Count 5 events"), ("customer=kiwi", "no row meets")):
        await page.text_with(shown)
        await page.fill("where", condition)
        await page.click("Add the condition")
    await page.text_with("5 rows are excluded by the filter")
    await press(page, "Count 1 event")
    await page.text_with("The file counts")
    assert (await client.query(None, "calls", ALL_TIME)).total == 5


async def test_the_preview_names_sealed_rows_and_a_later_refusal_its_line(screen):
    """The preview also offers to round, and warns of a no-break space."""
    client, page = screen
    await client.metrics.create(
        MetricSchema(
            code="gb", agg_type=AggType.SUM, decimals=1, period_type=PeriodType.CALENDAR, grace_seconds=60
        )
    )
    today = f"{dt.datetime.fromtimestamp(RealClock().now_ns() / 1e9, dt.UTC):%Y-%m-%d}"
    rows = ["customer,day,gb", f"kiwi,{today},1.26", "kiwi,2025-04-01,2", f"Big\u00a0Co,{today},4"]
    await drop(page, "gb.csv", *rows)
    await press(page, "Round the values")
    text = await page.text_with("Count 2 events, without 1 row")
    for words in ("2025-04 (sealed)", "the billing period is sealed: line 3.", "no-break space"):
        assert words in text
    await page.click("Count 2 events, without 1 row")
    await page.text_with("The file counts")
    assert (await client.query(None, "gb", ALL_TIME)).sum == 53
    await drop(page, "later.csv", rows[0], rows[2], "kiwi,2205-04-01,8")
    await press(page, "Count 1 event, without 1 row")
    assert "1 further event could not be stored: line 3: " in await page.text_with("doesn't count yet")
