"""An application that never repeats a call: `python application.py GATEWAY API`, with a key in TALLYMARK_KEY.

The program writes and reads through the SDK and over HTTP until its input ends, and then checks the totals.
Any failed call ends it with an error. It prints `writing` when every account has events, and at the end its
figures as JSON.
"""

import asyncio
import itertools
import json
import os
import sys
from collections import Counter

import aiohttp
from smoke import METRIC, Ledger, accounts_of_partitions

from tallymark import AsyncClient

PARTITIONS = 12


class Caller:
    """Sends an event over HTTP and reads the account's total through the SDK, in turns."""

    def __init__(self) -> None:
        self.events = 0
        self.longest_seconds = 0.0

    async def call(self, gateway: str, api: str, until: asyncio.Future) -> None:
        """Go on until a future is done."""
        headers = {
            "Authorization": f"Bearer {os.environ['TALLYMARK_KEY']}",
            "Host": "tallymark-api.tallymark",
        }
        async with AsyncClient([gateway]) as client:
            for serial in itertools.takewhile(lambda _: not until.done(), itertools.count()):
                account, began = f"customer-{serial % PARTITIONS}", asyncio.get_running_loop().time()
                event = {"account": account, "metric": METRIC, "value": 1, "id": str(serial)}
                async with aiohttp.request(
                    "POST", f"http://{api}/v1/events", json=event, headers=headers
                ) as answer:
                    assert answer.status == 200, await answer.text()
                total = (await client.query_realtime(account, METRIC)).value.sum
                assert total == serial // PARTITIONS + 1, (account, total, serial)
                self.events += 1
                self.longest_seconds = max(self.longest_seconds, asyncio.get_running_loop().time() - began)


async def main(gateway: str, api: str) -> None:
    """Run."""
    ledger, caller = Ledger([gateway], accounts_of_partitions(PARTITIONS)), Caller()
    input_ended = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
    async with ledger.writing(), asyncio.TaskGroup() as group:
        group.create_task(caller.call(gateway, api, input_ended))
        while not (ledger.all_beyond(Counter()) and caller.events):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        print("writing", flush=True)
    assert not ledger.troubles, ledger.troubles
    await ledger.check()
    figures = {
        "sdk": ledger.stored.total(),
        "http": caller.events,
        "longest": round(caller.longest_seconds, 2),
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
