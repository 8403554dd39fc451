"""The same usage in files of every kind: each gives exactly the totals that plain arithmetic gives, also when
it comes again.
"""

import csv
import gzip
import io
import json
import random
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import openpyxl
import pyarrow as pa
import pyarrow.parquet
import pytest

pytestmark = pytest.mark.ci

COLUMNS = ["customer", "at", "gb", "region"]
DAY = timedelta(days=1)


def usage(number):
    """Return rows of usage, some of them equal."""
    chance = random.Random(number)
    begin = datetime(2026, 10, 30, tzinfo=UTC)
    rows = []
    for _ in range(400):
        time = begin + DAY * chance.randrange(40) + timedelta(hours=6 * chance.randrange(4))
        account = chance.choice(["acme", "Müller GmbH", "42"])
        rows.append((account, time, Decimal(chance.randrange(1, 40)) / 8, chance.choice(["eu", "us"])))
    return rows + rows[:5]


def table(rows, delimiter, show_time, show_value):
    file = io.StringIO()
    writer = csv.writer(file, delimiter=delimiter)
    writer.writerow(COLUMNS)
    writer.writerows(
        [account, show_time(time), show_value(value), region] for account, time, value, region in rows
    )
    return file.getvalue()


def plain(rows):
    return table(rows, ",", datetime.isoformat, str).encode()


def german(rows):
    text = table(rows, ";", lambda time: f"{time:%d.%m.%Y %H:%M}", lambda value: str(value).replace(".", ","))
    return text.encode("cp1252")


def american(rows):
    return table(rows, "\t", lambda time: f"{time:%m/%d/%Y %I:%M %p}", lambda value: f"{value:,.3f}").encode(
        "utf-16"
    )


def objects(rows):
    return [
        {"customer": account, "at": int(time.timestamp()), "gb": float(value), "region": region}
        for account, time, value, region in rows
    ]


def lines(rows):
    return gzip.compress("".join(json.dumps(row) + "\n" for row in objects(rows)).encode())


def document(rows):
    return json.dumps({"count": len(rows), "events": objects(rows)}, indent=1).encode()


def workbook(rows):
    book = openpyxl.Workbook()
    book.active.append(COLUMNS)
    for account, time, value, region in rows:
        book.active.append([account, time.replace(tzinfo=None), float(value), region])
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()


def parquet(rows):
    columns = dict(zip(COLUMNS, map(list, zip(*rows, strict=True)), strict=True))
    columns["gb"] = pa.array(columns["gb"], pa.decimal128(12, 3))
    file = io.BytesIO()
    pa.parquet.write_table(pa.table(columns), file)
    return file.getvalue()


@pytest.mark.parametrize("write", [plain, german, american, lines, document, workbook, parquet])
def test_a_file_gives_exact_totals(tally, tmp_path, write):
    """By account, month and region."""
    name = f"exact_{write.__name__}"
    tally(
        "metrics", "create", name, "--agg", "sum", "--decimals", "3", "--period", "calendar", "-d", "region"
    )
    path = tmp_path / "usage"
    rows = usage(write.__name__)
    path.write_bytes(write(rows))
    command = ("ingest", path, "--metric", name, "--json")
    first, again = (json.loads(tally(*command).stdout) for _ in range(2))
    assert (first["stored"], again["duplicates"], again["stored"]) == (len(rows), len(rows), 0)
    expected = defaultdict(Decimal)
    for account, time, value, region in rows:
        expected[account, f"{time:%Y-%m}", region] += value
    for (account, month, region), total in expected.items():
        begin = datetime.fromisoformat(f"{month}-01")
        period = ("--from", f"{begin:%Y-%m-%d}", "--to", f"{(begin + 31 * DAY).replace(day=1):%Y-%m-%d}")
        found = json.loads(
            tally("usage", account, name, *period, "--filter", f"region={region}", "--json").stdout
        )
        assert Decimal(str(found["total"])) == total
