"""A program that sends an event and reads a total, again and again, and says at the end how long the slowest
requests took.

Arguments: the API's address, a key, and the server's process id and folder. It ends with its standard input.
The seconds are those of `ReferenceClock`.
"""

import http.client
import json
import sys
import threading
import time
from pathlib import Path

from reference_clock import ReferenceClock

SHOWN = 5
PAUSE_SECONDS = 0.01


def main(address: str, key: str, pid: str, folder: str) -> None:
    """Send requests until the standard input ends."""
    connection = http.client.HTTPConnection(address, timeout=60)
    headers = {"Authorization": f"Bearer {key}"}
    is_over = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), is_over.set()), daemon=True).start()
    clock = ReferenceClock(int(pid), Path(folder))
    found: list[tuple[float, float]] = []  # seconds, and when
    wrong: list[int] = []
    is_first = True  # the first requests also name the account
    while not is_over.is_set():
        for method, path, body in (
            ("POST", "/v1/events", json.dumps({"account": "steady", "metric": "steady"})),
            ("GET", "/v1/usage?account=steady&metric=steady", None),
        ):
            begun, elapsed = time.perf_counter(), clock.start()
            connection.request(method, path, body, headers)
            answer = connection.getresponse()
            answer.read()
            found.append((elapsed(), begun))
            if answer.status != 200:
                wrong.append(answer.status)
        if is_first:
            is_first = False
            found.clear()
            print("ready", flush=True)
        is_over.wait(PAUSE_SECONDS)
    clock.close()
    slowest = sorted(found, reverse=True)[:SHOWN]
    print(json.dumps({"requests": len(found), "wrong": wrong, "slowest": slowest}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
