"""An aiohttp server that only decodes each request's JSON: the baseline of a Python framework.

Run it with a port as its argument.
"""

from __future__ import annotations

import sys

import msgspec
import uvloop
from aiohttp import web


async def handle(request: web.Request) -> web.Response:
    """Decode the body, and respond."""
    msgspec.json.decode(await request.read())
    return web.Response(body=b'{"stored":1}', content_type="application/json")


if __name__ == "__main__":
    application = web.Application()
    application.router.add_post("/v1/events", handle)
    web.run_app(
        application,
        host="127.0.0.1",
        port=int(sys.argv[1]),
        access_log=None,
        print=None,
        loop=uvloop.new_event_loop(),
    )
