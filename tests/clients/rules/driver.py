"""An application for the table of cases: it makes the calls that it reads, a JSON object on each line, and
answers each.
"""

import contextlib
import json
import logging
import sys

from tallymark import Client, Event, OutboxFullError, TallymarkError, UnavailableError
from tallymark.connections.gateways import Gateways

options, refusals, reports = json.loads(sys.argv[1]), [], []
handler = logging.Handler()
handler.emit = lambda record: reports.append(record.getMessage())
logging.getLogger("tallymark").addHandler(handler)
client = Client(
    options["gateway"],
    key=options["key"],
    outbox=options["outbox"],
    outbox_bytes=options["outbox_bytes"],
    on_refused=lambda one: refusals.append(
        [one.reason.name.lower() if one.reason else "not_allowed", one.is_kept]
    ),
)
Gateways._addresses = lambda self: self._given  # the advertised addresses would lead round the case's route
block, jobs = contextlib.ExitStack(), []
with contextlib.suppress(TallymarkError):
    client.flush(timeout=0)  # from here on it connects by itself, as the other clients do


def track(count, account, metric, value, id):  # noqa: A002
    for done in range(count):
        try:
            client.track(Event(account, metric, value * (100 if metric != "calls" else 1), id=id))
        except OutboxFullError:
            return {"done": done, "error": "outbox_full"}
    return {"done": count}


def flush(seconds):
    try:
        client.flush(timeout=seconds)
    except UnavailableError:
        return False
    return True


def take(count, account, local, otherwise):
    allowed, retry_after = 0, None
    if not local and otherwise is None:
        client.connect()
    for _ in range(count):
        try:
            taken = client.take(
                account,
                "calls",
                local=local,
                otherwise=otherwise,
                timeout=None if otherwise is None else 0.3 if otherwise else 1,
            )
        except OutboxFullError:
            return {"done": allowed, "error": "outbox_full"}
        allowed, retry_after = allowed + taken.allowed, taken.retry_after
    return {"done": allowed, "retry_after": retry_after}


def outcome(call, success):
    try:
        call()
    except UnavailableError:
        return "unavailable"
    except TallymarkError:
        return "refused"
    return success


def enter(account):
    client.connect()
    jobs.append(block.enter_context(client.reserve(account, "api", 1_000, timeout=1)))
    CALLS["use"]()


CALLS = {
    "track": track,
    "flush": flush,
    "take": take,
    "hold": lambda account: client.connect().hold(account, "api", 1_000, id="job").allowed,
    "settle": lambda account, metric: outcome(
        lambda: client.settle(account, "api", "job", {metric: 30 if metric == "calls" else 3_000}, timeout=1),
        "stored",
    ),
    "enter": enter,
    "use": lambda: jobs[-1].use({"calls": 30}),
    "leave": lambda: outcome(block.close, "returned"),
    "close": lambda: client.close(timeout=0.5),
    "state": lambda: {"refusals": refusals, "reports": reports, "unchecked": client.unchecked_takes},
}
for line in sys.stdin:
    name, arguments = json.loads(line)
    print(json.dumps(CALLS[name](**arguments)), flush=True)
