"""Celery's tasks.

As a program, it starts Redis and a worker, and turns HTTP requests into tasks. A reader that hangs up revokes
its task.
"""

import os
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from celery import Celery
from journal import begin, note

from tallymark import Event

REDIS = f"redis+socket://{Path.cwd()}/redis.sock"
app = Celery("celery_app", broker=REDIS, backend=REDIS)
if __name__ != "__main__":
    from blocking import client, tokens


@app.task
def call(request, account, fails):
    begin(request, account)
    if fails:
        note("failed", request)
        return 503, 0
    assert client.take(account, "requests", local=True, otherwise=True, timeout=0.25)
    client.track(Event(account, "served"))
    note("served", request)
    return 200, os.getpid()


@app.task
def stream(request):
    for _ in tokens(request):
        pass


class Front(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        if url.path == "/call":
            task = call.delay(query["id"], query["account"], query["fails"] == "1")
            while not task.ready():  # `get` isn't safe among threads
                time.sleep(0.005)
            status, pid = task.result if task.successful() else (502, 0)
            self.wfile.write(f"HTTP/1.0 {status} \r\n\r\npid={pid}".encode())
            return
        if url.path != "/stream":
            return
        task = stream.delay(query["id"])
        while f"token {query['id']} " not in Path("journal").read_text():
            time.sleep(0.01)
        self.wfile.write(b"HTTP/1.0 200 \r\n\r\ntoken\n")
        self.rfile.read()
        task.revoke(terminate=True, signal="SIGUSR1")  # it raises SoftTimeLimitExceeded in the task


if __name__ == "__main__":
    redis = subprocess.Popen(["redis-server", "--port", "0", "--unixsocket", "redis.sock", "--save", ""])
    options = ["--concurrency", "3", "--max-tasks-per-child", "40", "--without-mingle", "--without-gossip"]
    worker = subprocess.Popen([sys.executable, "-m", "celery", "-A", "celery_app", "worker", *options])
    while not Path("redis.sock").exists():
        time.sleep(0.01)
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Front).serve_forever()
