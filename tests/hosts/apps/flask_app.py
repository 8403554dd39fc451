import os

from blocking import account_of, client, tokens
from flask import Flask, request
from journal import METERED, note

from tallymark.wsgi import MeteringMiddleware

app = Flask(__name__)
app.wsgi_app = MeteringMiddleware(app.wsgi_app, client, account=account_of, **METERED)


@app.get("/call")
def call():
    fails = request.args["fails"] == "1"
    note("failed" if fails else "served", request.args["id"])
    return f"pid={os.getpid()}", 503 if fails else 200


@app.get("/stream")
def stream():
    return tokens(request.args["id"])
