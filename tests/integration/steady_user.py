"""A program that sends an event and reads a total, again and again, and says at the end how long the slowest
requests took.

Arguments: the API's address, a key, and the server's process id. It ends with its standard input. Time for
which the server, or this program, waited for a processor that other programs of the machine had is left out.
"""

import http.client
import json
import sys
import threading
import time
from pathlib import Path

SHOWN = 5
PAUSE_SECONDS = 0.01


def main(address: str, key: str, server: str) -> None:
    """Send requests until the standard input ends."""
    connection = http.client.HTTPConnection(address, timeout=60)
    headers = {"Authorization": f"Bearer {key}"}
    is_over = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), is_over.set()), daemon=True).start()

    def waited() -> float:
        """Return for how long the two programs have waited for a processor so far."""
        return (
            sum(int(Path(f"/proc/{one}/schedstat").read_text().split()[1]) for one in (server, "self")) / 1e9
        )

    found: list[tuple[float, float]] = []  # seconds, and when
    wrong: list[int] = []
    is_first = True  # the first requests also name the account
    while not is_over.is_set():
        for method, path, body in (
            ("POST", "/v1/events", json.dumps({"account": "steady", "metric": "steady"})),
            ("GET", "/v1/usage?account=steady&metric=steady", None),
        ):
            begun, before = time.perf_counter(), waited()
            connection.request(method, path, body, headers)
            answer = connection.getresponse()
            answer.read()
            found.append((time.perf_counter() - begun - (waited() - before), begun))
            if answer.status != 200:
                wrong.append(answer.status)
        if is_first:
            is_first = False
            found.clear()
            print("ready", flush=True)
        is_over.wait(PAUSE_SECONDS)
    slowest = sorted(found, reverse=True)[:SHOWN]
    print(json.dumps({"requests": len(found), "wrong": wrong, "slowest": slowest}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
