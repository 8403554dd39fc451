"""An application that tracks events and takes locally until its input ends: ADDRESS OUTBOX JOURNAL ACCOUNTS.

It writes a line to its journal before and after each call, so a test knows what a killed worker had been
told.
"""

import itertools
import os
import random
import sys
import threading
from pathlib import Path

from tallymark import Client, Event

TRACKED, TAKEN, LABEL = "tracked", "taken", "call"


def main(address: str, outbox: str, journal: str, accounts: str) -> None:
    descriptor = os.open(journal, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    rng, is_over = random.Random(name := Path(journal).name), threading.Event()
    labels = map(f"{name}/{{}}".format, itertools.count())

    def note(*words: object) -> None:
        os.write(descriptor, f"{' '.join(map(str, words))}\n".encode())

    def track() -> None:
        while not is_over.wait(0.02):
            account, label = f"customer-{rng.randrange(int(accounts))}", next(labels)
            note("begun", account, TRACKED, label)
            client.track(Event(account, TRACKED, properties={LABEL: label}))
            note("promised", account, TRACKED, label)

    def take() -> None:
        while not is_over.wait(0.1):
            account = f"customer-{rng.randrange(int(accounts))}"
            for label in itertools.islice(labels, 40):
                note("begun", account, TAKEN, label)
                taken = client.take(
                    account,
                    TAKEN,
                    rng.randint(1, 4),
                    properties={LABEL: label},
                    timeout=2,
                    otherwise=False,
                    local=True,
                )
                note(
                    "promised" if taken else "refused" if taken.is_certain else "unsure",
                    account,
                    TAKEN,
                    label,
                )
                if not taken or is_over.wait(0.005):
                    break

    client = Client(address, outbox=outbox, on_refused=lambda refused: note("dropped", refused))
    threads = [threading.Thread(target=work) for work in (track, take)]
    threading.excepthook = lambda failure: note("failed", repr(failure.exc_value))
    for thread in threads:
        thread.start()
    sys.stdin.read()
    is_over.set()
    for thread in threads:
        thread.join()
    sys.exit(client.close(timeout=60) > 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
