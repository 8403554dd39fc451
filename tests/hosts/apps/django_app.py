import os

from blocking import account_of, client, tokens
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path
from journal import METERED, note

from tallymark.wsgi import MeteringMiddleware

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": database})


def call(request):
    connection.cursor().execute("select 1")  # Django refuses this while an event loop runs in the thread
    if request.GET["fails"] == "1":
        note("failed", request.GET["id"])
        raise RuntimeError("our fault")
    note("served", request.GET["id"])
    return HttpResponse(f"pid={os.getpid()}")


urlpatterns = [
    path("call", call),
    path("stream", lambda request: StreamingHttpResponse(tokens(request.GET["id"]))),
]
wsgi = MeteringMiddleware(get_wsgi_application(), client, account=account_of, **METERED)
