"""An application's own count: a line for each step of a request, in a file that all its processes share."""

import os

GATEWAY = os.environ["GATEWAY"]
METERED = {"take": "requests", "track": "served", "refund_errors": True}
_descriptor = os.open("journal", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def note(step, request):
    os.write(_descriptor, f"{step} {request} {os.getpid()}\n".encode())


def begin(request, account):
    """Return a request's account, for the middleware. Streams reserve instead."""
    if account:
        note("begun", request)
    return account
