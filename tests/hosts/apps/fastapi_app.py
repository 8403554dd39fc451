import asyncio
import os
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from journal import GATEWAY, METERED, begin, note
from starlette.requests import HTTPConnection

from tallymark import AsyncClient, AsyncReservation
from tallymark.asgi import MeteringMiddleware

client = AsyncClient(GATEWAY, outbox="outbox")
app = FastAPI()


def account_of(scope):
    query = HTTPConnection(scope).query_params
    return begin(query.get("id"), query.get("account"))


app.add_middleware(MeteringMiddleware, client=client, account=account_of, **METERED)


@app.get("/call")
def call(id: str, fails: int = 0):  # noqa: A002
    note("failed" if fails else "served", id)
    if fails:
        raise HTTPException(503)
    return f"pid={os.getpid()}"


async def reserved():
    async with client.reserve("reader", "credits", 1_000) as job:
        yield job


@app.get("/stream")
async def stream(id: str, job: Annotated[AsyncReservation, Depends(reserved)]):  # noqa: A002
    async def tokens():
        try:
            for _ in range(400):
                job.use({"tokens": 1})
                note("token", id)
                yield b"token\n"
                await asyncio.sleep(0.05)
        finally:
            note("ended", id)

    return StreamingResponse(tokens())


mounted = FastAPI()
mounted.mount("/", app)
