"""A client process: it makes the calls that come over a socket, all with one `AsyncClient`, and reports what
it was told.

`python client.py SOCKET GATEWAYS API`: the abstract name of the socket, the gateways' addresses with commas,
the URL of the HTTP API. An `Order` comes as a line of JSON, and an `Answer` goes back in the same form. The
process can be killed at any moment.
"""

import asyncio
import contextlib
import http.client
import json
import sys
from typing import Any
from urllib.parse import urlsplit

import msgspec

from tallymark import (
    AsyncClient,
    BackpressureError,
    Event,
    IngestError,
    OutcomeUnknownError,
    ServerError,
    TallymarkError,
    UnavailableError,
)

DONE = "done"  # the call was answered
REFUSED = "refused"  # the call was refused, and has changed nothing
NOTHING = "nothing"  # there was no answer, but the call has certainly changed nothing
OPEN = "open"  # there was no answer: the call has happened once, or not at all
KEPT = "kept"  # a second answer: the client has carried out what it said without the service

_OPEN_ERRORS = (UnavailableError, BackpressureError, OutcomeUnknownError, ServerError)
_SINGLE = {"take", "hold", "grant", "change_grant", "settle", "release"}  # calls that send one chunk
_LINE_MAX = 4 * 1024 * 1024


class Order(msgspec.Struct):
    """A call to make."""

    number: int
    name: str  # of a method of `Caller`
    terms: dict[str, Any]
    timeout: float


class Answer(msgspec.Struct):
    """What the caller was told."""

    number: int
    outcome: str
    value: Any = None
    error: str = ""  # the public class of an error


class Caller:
    """Makes calls. Each method returns what can be said in JSON."""

    def __init__(self, client: AsyncClient, api: str) -> None:
        self.client = client
        self._api = urlsplit(api)

    async def ingest(self, events: list[dict[str, Any]], tries: int, timeout: float) -> list[str]:
        """Send events, again under their identity where no answer comes. Return the outcome of each."""
        made = [Event(**event) for event in events]
        for left in reversed(range(tries)):
            try:
                receipt = await self.client.ingest(made, timeout=timeout)
                break
            except IngestError as error:
                receipt = error.receipt
                if not error.retriable or not left:
                    break
        outcomes = ["stored"] * len(made)
        for outcome, indexes in (
            ("unknown", receipt.unknown),
            ("nothing", receipt.not_stored),
            ("duplicate", [one.index for one in receipt.duplicates]),
            ("conflict", [one.index for one in receipt.conflicts]),
            ("rejected", [one.index for one in receipt.rejected]),
        ):
            for index in indexes:
                outcomes[index] = outcome
        return outcomes

    async def take(self, timeout: float, **terms: Any) -> dict[str, Any]:
        taken = await self.client.take(**terms, timeout=timeout)
        return {"allowed": taken.allowed, "left": taken.left, "is_certain": taken.is_certain}

    async def hold(self, timeout: float, **terms: Any) -> int | None:
        return (await self.client.hold(**terms, seconds=80_000, timeout=timeout)).left

    async def entitlement(self, timeout: float, **terms: Any) -> list[int | None]:
        found = await self.client.entitlement(**terms, timeout=timeout)
        return [found.left, found.used, found.held, found.overage]

    async def usage(self, account: str, timeout: float, **terms: Any) -> list[int]:
        found = await self.client.query_realtime(account, **terms, timeout=timeout)
        return [found.count, found.sum]

    async def explain(self, account: str, timeout: float, **terms: Any) -> dict[str, Any]:
        found = await self.client.explain(account, **terms, period=(0, 2**62), timeout=timeout)
        lines = [(line.kind, line.value.count, line.value.sum) for line in found.lines]
        return {"total": (found.value.count, found.value.sum), "lines": lines}

    async def void(self, account: str, timeout: float, **terms: Any) -> bool:
        return (await self.client.void(account, **terms, timeout=timeout)).is_new

    async def amend(self, account: str, timeout: float, **terms: Any) -> bool:
        return (await self.client.amend(account, **terms, timeout=timeout)).is_new

    async def totals(self, metric: str, way: str, timeout: float) -> list[int]:
        """Return the sums of all accounts that have any, or (`way` "sum") the sum of all."""
        if way == "sum":
            return [(await self.client.query(None, metric, (0, 2**62), timeout=timeout)).sum]
        if way == "ranking":
            rows = await self.client.top_accounts(metric, (0, 2**62), limit=100, timeout=timeout)
        else:
            rows = [row async for row in self.client.list_totals(metric, (0, 2**62), timeout=timeout)]
        return [row.value.sum for row in rows]

    async def load(self, step: str, timeout: float, **terms: Any) -> str:
        """Make a step with a load; return the code of the version concerned."""
        found = await getattr(self.client.loads, step)(**terms, timeout=timeout)
        return "" if found is None else found.applied_code if step in {"apply", "revert"} else found.code

    async def post(self, path: str, body: str, kind: str, timeout: float) -> dict[str, Any]:
        """Post something to the HTTP API, and hang up where no answer comes in time."""

        def request() -> tuple[int, bytes]:
            line = http.client.HTTPConnection(self._api.hostname, self._api.port, timeout=timeout)
            try:
                line.request("POST", path, body, {"content-type": kind})
                answer = line.getresponse()
                return answer.status, answer.read()
            finally:
                line.close()

        ends = asyncio.get_running_loop().time() + timeout
        try:
            while True:
                try:
                    status, found = await asyncio.to_thread(request)
                    break
                except ConnectionRefusedError:  # the server is down, and has had nothing of the request
                    if asyncio.get_running_loop().time() > ends:
                        raise
                    await asyncio.sleep(0.05)
        except (OSError, http.client.HTTPException) as error:
            raise UnavailableError(f"no answer over HTTP: {error!r}") from error
        if status in {429, 500, 503}:
            raise UnavailableError(f"status {status}: {found[:300]!r}")
        return {"status": status, "body": json.loads(found or b"null")}

    def __getattr__(self, name: str) -> Any:
        """Calls whose answer needs no translation."""
        return getattr(self.client, name)


def is_promise(name: str, answer: Answer) -> bool:
    """Return whether the client has yet to carry out what it has said: a yes without the service, or that
    nothing of a `take` counts.
    """
    is_yes = (
        answer.outcome == DONE and name == "take" and answer.value["allowed"] and answer.value["is_certain"]
    )
    return answer.outcome == DONE and name == "take" and not is_yes


def _is_busy(client: AsyncClient) -> bool:
    """Return whether events of `take` calls wait to be stored, or to be taken back.

    Those that others need stay.
    """
    tracker, refused = client._tracker, client._unanswered._refused
    return bool(tracker and tracker.finished < tracker.appended) or not all(one.is_needed for one in refused)


def _error_of(error: TallymarkError) -> str:
    return next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ == TallymarkError.__module__)


async def carry_out(caller: Caller, order: Order) -> Answer:
    """Make a call, and sort what came of it."""
    try:
        value = await getattr(caller, order.name)(**order.terms, timeout=order.timeout)
    except _OPEN_ERRORS as error:
        receipt = error.receipt if isinstance(error, IngestError) else None
        is_nothing = (
            order.name in _SINGLE and receipt is not None and len(receipt.not_stored) == receipt.n_events
        )
        said = f"{_error_of(error)}: {error.message}"
        return Answer(order.number, NOTHING if is_nothing else OPEN, error=said)
    except TallymarkError as error:
        return Answer(order.number, REFUSED, error.details, f"{_error_of(error)}: {error.message}")
    return Answer(order.number, DONE, value)


async def main(name: str, gateways: str, api: str) -> None:
    """Serve orders until the other side closes the socket.

    Then the client closes as an application's does.
    """
    reader, writer = await asyncio.open_unix_connection(f"\0{name}", limit=_LINE_MAX)

    def tell(answer: Answer) -> None:
        writer.write(msgspec.json.encode(answer) + b"\n")

    async with AsyncClient(gateways.split(","), timeout=30.0) as client, asyncio.TaskGroup() as group:
        caller = Caller(client, api)

        async def serve(order: Order) -> None:
            answer = await carry_out(caller, order)
            tell(answer)
            if is_promise(order.name, answer):
                while _is_busy(client):  # noqa: ASYNC110 - the client tells nobody
                    await asyncio.sleep(0.05)
                tell(Answer(order.number, KEPT))

        while line := await reader.readline():
            group.create_task(serve(msgspec.json.decode(line, type=Order)))
    with contextlib.suppress(OSError):
        writer.close()
        await writer.wait_closed()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
