import asyncio
import os
from urllib.parse import parse_qsl

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path
from journal import GATEWAY, METERED, begin, note

from tallymark import AsyncClient
from tallymark.asgi import MeteringMiddleware

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
client = AsyncClient(GATEWAY, outbox="outbox")


def account_of(scope):
    query = dict(parse_qsl(scope["query_string"].decode()))
    return begin(query.get("id"), query.get("account"))


def call(request):
    fails = request.GET["fails"] == "1"
    note("failed" if fails else "served", request.GET["id"])
    return HttpResponse(f"pid={os.getpid()}", status=503 if fails else 200)


async def stream(request):
    async def tokens():
        try:
            async with client.reserve("reader", "credits", 1_000) as job:
                for _ in range(400):
                    job.use({"tokens": 1})
                    note("token", request.GET["id"])
                    yield b"token\n"
                    await asyncio.sleep(0.05)
        finally:
            note("ended", request.GET["id"])

    return StreamingHttpResponse(tokens())


urlpatterns = [path("call", call), path("stream", stream)]
app = MeteringMiddleware(get_asgi_application(), client, account=account_of, **METERED)
