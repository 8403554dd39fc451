"""What the applications without an event loop share. The client connects at import, before the host forks."""

import contextlib
import time
from urllib.parse import parse_qsl

from journal import GATEWAY, begin, note

from tallymark import Client, UnavailableError

client = Client(GATEWAY, outbox="outbox")
with contextlib.suppress(UnavailableError):  # a worker may start during the outage
    client.connect(timeout=0.5)


def account_of(environ):
    query = dict(parse_qsl(environ["QUERY_STRING"]))
    return begin(query.get("id"), query.get("account"))


def tokens(request):
    try:
        with client.reserve("reader", "credits", 1_000) as job:
            for _ in range(400):
                job.use({"tokens": 1})
                note("token", request)
                yield b"token\n"
                time.sleep(0.05)
    finally:
        note("ended", request)
