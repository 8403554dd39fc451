"""Answers with many rows: a few are made at once, and slow readers hold a bounded number of bytes."""

import asyncio

import msgspec
import pytest

from tallymark_api import limits
from tallymark_api.requests.large_responses import LongAnswers, Pieces, with_rows
from tallymark_documents.problems import ProblemError
from tallymark_documents.usage import Usage, UsageRow
from tallymark_protocol.errors import BackpressureError
from tallymark_runtime.http import limits as http_limits

SECONDS = 30  # the longest wait for the server
DAY = "from=2026-11-01T00:00:00Z&to=2026-11-02T00:00:00Z"


@pytest.mark.parametrize("count", [0, 1, 127, 128, 129, 256, 300])
async def test_rows_are_written_as_in_one_go(count):
    """Whatever the number of pieces is."""
    rows = [UsageRow(total=str(number), count=number) for number in range(count)]
    whole = Usage(metric='"rows":[]', account="acme", rows=rows)
    found = await with_rows(msgspec.structs.replace(whole, rows=[]), "rows", iter(rows))
    assert b"".join(found) == msgspec.json.encode(whole) + b"\n"


async def test_an_answer_that_is_too_long_is_refused_while_it_is_made(monkeypatch):
    """The rows that nobody gets aren't made."""
    monkeypatch.setattr(limits, "ANSWER_BYTES_MAX", 2**20)
    rows = (UsageRow(total="1" * 1_000, count=1) for _ in iter(int, 1))
    with pytest.raises(ProblemError, match="more than 1 MiB"):
        await with_rows(Usage(metric="m", account="a", rows=[]), "rows", rows)


async def test_a_caller_with_many_answers_waits_for_itself(monkeypatch):
    """Another caller's answer is the next one, and whoever has waited for too long is told so."""
    monkeypatch.setattr(limits, "ANSWER_WAIT_SECONDS", 0.0)
    answers, order = LongAnswers(), []
    go_on = asyncio.Event()

    async def ask(caller):
        async with answers.turn(caller):
            order.append(caller)
            await go_on.wait()

    async with asyncio.TaskGroup() as group:
        for _ in range(limits.ANSWERS_AT_ONCE):
            group.create_task(ask("many"))
        await asyncio.sleep(0)
        with pytest.raises(BackpressureError, match="too many large responses"):
            await ask("many")
        monkeypatch.setattr(limits, "ANSWER_WAIT_SECONDS", SECONDS)
        waiting = [group.create_task(ask(caller)) for caller in ("many", "many", "one")]
        await asyncio.sleep(0)
        waiting[0].cancel()
        go_on.set()
    assert order[limits.ANSWERS_AT_ONCE :] == ["one", "many"]


class Reader:
    """The connection of a client that has read as much as a test says."""

    def __init__(self):
        self.goes_on = asyncio.Event()
        self.received = b""
        self.is_cut = False

    async def write(self, piece):
        """Take a piece."""
        await self.goes_on.wait()
        self.received += piece

    def abort(self):
        """End the connection."""
        self.is_cut = True


async def test_unread_answers_are_bounded():
    """A caller has half of the room, and all callers together have all of it."""
    answers, readers = LongAnswers(), [Reader(), Reader()]

    def write(reader, caller):
        body = Pieces([bytes(limits.UNREAD_BYTES_MAX // 4)] * 2)
        return asyncio.create_task(answers.write(reader, body, caller))

    tasks = [write(readers[0], "slow")]
    await asyncio.sleep(0)
    assert (answers.has_room("slow"), answers.has_room("other")) == (False, True)
    answers.check_room("slow", Pieces([b"short"]))
    with pytest.raises(BackpressureError):
        answers.check_room("slow", Pieces([bytes(limits.LONG_BYTES + 1)]))
    tasks.append(write(readers[1], "other"))
    await asyncio.sleep(0)
    assert not answers.has_room("third")
    readers[0].goes_on.set()
    await tasks[0]
    assert answers.has_room("third")
    assert (readers[0].is_cut, len(readers[0].received)) == (False, limits.UNREAD_BYTES_MAX // 2)
    tasks[1].cancel()
    await asyncio.gather(tasks[1], return_exceptions=True)
    assert answers.has_room("other")


async def test_one_callers_excess_stops_nobody_else():
    """Its answer turns out larger than its half."""
    answers = LongAnswers()
    task = asyncio.create_task(answers.write(Reader(), Pieces([bytes(limits.UNREAD_BYTES_MAX)]), "slow"))
    await asyncio.sleep(0)
    assert (answers.has_room("slow"), answers.has_room("other")) == (False, True)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_a_reader_that_reads_nothing_is_hung_up_on(monkeypatch):
    """After a while without a piece."""
    monkeypatch.setattr(http_limits, "STALL_SECONDS", 0.0)
    reader = Reader()
    answers = LongAnswers()
    await answers.write(reader, Pieces([bytes(limits.UNREAD_BYTES_MAX)]), "slow")
    assert (reader.is_cut, reader.received, answers.has_room("slow")) == (True, b"", True)


def test_a_long_answer_is_whole(api):
    """It comes in pieces, and a short one doesn't wait for it."""
    assert api("POST", "/v1/metrics", {"code": "gb"})[0] == 201
    events = [
        {"account": "acme", "metric": "gb", "time": f"2026-11-01T{minute // 60:02}:{minute % 60:02}:00Z"}
        for minute in range(1_440)
    ]
    assert api("POST", "/v1/events", events)[0] == 200
    path = f"/v1/usage?account=acme&metric=gb&{DAY}"
    status, found, headers = api("GET", f"{path}&by=minute")
    assert (status, len(found["rows"])) == (200, 1_440)
    assert int(headers["Content-Length"]) > limits.LONG_BYTES
    assert {row["count"] for row in found["rows"]} == {1}
    assert api("GET", path)[1]["total"] == "1440"
