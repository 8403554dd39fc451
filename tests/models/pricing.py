"""Passes a request and a response through the client's outlines and the gateway's pricing."""

import base64
import datetime as dt
import functools
import json
import subprocess
import tempfile
from collections import Counter
from decimal import Decimal
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from tallymark import AggType, MetricSchema
from tallymark.models import requests as client
from tallymark.models.counts import Tally
from tallymark_documents.features import feature_of
from tallymark_ingest.models.price_table import listing
from tallymark_ingest.models.quotes import reservation_for
from tallymark_ingest.models.rates import Rates
from tallymark_ingest.models.requests import Terms, read_request
from tallymark_ingest.models.responses import read_response
from tallymark_ingest.models.settlements import PricedCall
from tallymark_node.cli.definitions.file import DefinitionsFile
from tallymark_node.main import cli
from tallymark_protocol.messages import Outline

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
_listing = functools.cache(lambda host, model: listing(model, host, dt.datetime(2027, 1, 1, tzinfo=dt.UTC)))


@functools.cache
def rated(*words):
    """Return the feature that `tallymark rates` writes."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "tallymark.toml")
        result = CliRunner().invoke(cli, ["rates", *words, "--file", str(file)])
        assert result.exit_code == 0, result.output
        return feature_of(DefinitionsFile(file.name, file.read_bytes()).document.features["ai"], 9)


def sent(value, kind):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)


def _in_python(content, *, is_response):
    if not is_response:
        return sent(client.read_request("", "", content).outline, Outline)
    tally = Tally()
    tally.read_stream(content)
    return sent(tally.outline(), Outline)


def _in_javascript(node, content, *, is_response):
    asked = (
        {"responses": [[base64.b64encode(content).decode()]]}
        if is_response
        else {"requests": [content.decode()]}
    )
    print(json.dumps(asked), file=node.stdin, flush=True)
    found = json.loads(node.stdout.readline())
    return msgspec.convert(found["responses"][0]["outline"] if is_response else found["requests"][0], Outline)


_outline_of = _in_python


@pytest.fixture(
    autouse=True, scope="module", params=["python", pytest.param("javascript", marks=pytest.mark.ci)]
)
def each_language(request):
    """Run a module's tests with the outlines of each client."""
    if request.param == "python":
        yield
        return
    command, pipe = ["node", Path(__file__).with_name("outlines.mjs")], subprocess.PIPE
    with (
        subprocess.Popen(command, stdin=pipe, stdout=pipe, encoding="utf-8") as node,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setitem(globals(), "_outline_of", functools.partial(_in_javascript, node))
        yield


def request_of(path, body, host=""):
    return read_request(host, path, _outline_of(json.dumps(body).encode(), is_response=False), 10_000, 4_096)


class Call:
    """A reserved call. `answered` gives it `dollars`, and `used`, `estimated` and `unrated` by kind."""

    def __init__(self, feature, path, host="", /, **body):
        metrics = {one.metric: MetricSchema(code=one.metric, agg_type=AggType.SUM) for one in feature.draws}
        self.rates = Rates(feature, metrics, {}, functools.partial(_listing, host))
        amount, _, self.terms = reservation_for(self.rates, request_of(path, body, host))
        self.reserved = Decimal(amount) / 10**9

    def answered(self, *events, is_whole=True):
        stream = "".join(f"data: {json.dumps(event)}\n\n" for event in events).encode()
        outline, terms = _outline_of(stream, is_response=True), sent(self.terms, Terms)
        self.priced = PricedCall(self.rates, terms, read_response(terms, outline, is_whole=is_whole), None)
        draws = {one.metric: one for one in self.rates.feature.draws}
        self.used, self.estimated, self.dollars, self.names = Counter(), set(), 0, set()
        for (metric, items), value in self.priced.used.items():
            kind, properties = metric.removeprefix("ai_"), dict(items)
            self.used[kind] += value
            self.dollars += Decimal(value * draws[metric].rate_of(properties)) / 10**9
            self.names.add((properties["model"], properties.get("priced_as")))
            self.estimated |= {kind} if "tallymark.estimated" in properties else set()
        self.unrated = {
            (one.kind, one.variant, one.billed_as): count for one, count in self.priced.unrated.items()
        }
        return self
