"""Passes a request and a response through the client's outlines and the gateway's pricing."""

import datetime as dt
import functools
import json
import tempfile
from collections import Counter
from decimal import Decimal
from pathlib import Path

import msgspec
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


def request_of(path, body, host=""):
    content = json.dumps(body).encode()
    return read_request(
        host, path, sent(client.read_request(host, path, content).outline, Outline), 10_000, 4_096
    )


class Call:
    """A reserved call. `answered` gives it `dollars`, and `used`, `estimated` and `unrated` by kind."""

    def __init__(self, feature, path, host="", /, **body):
        metrics = {one.metric: MetricSchema(code=one.metric, agg_type=AggType.SUM) for one in feature.draws}
        self.rates = Rates(feature, metrics, {}, functools.partial(_listing, host))
        amount, _, self.terms = reservation_for(self.rates, request_of(path, body, host), 1)
        self.reserved = Decimal(amount) / 10**9

    def answered(self, *events, is_whole=True):
        tally, terms = Tally(), sent(self.terms, Terms)
        tally.read_stream("".join(f"data: {json.dumps(event)}\n\n" for event in events).encode())
        self.priced = PricedCall(
            self.rates, terms, read_response(terms, sent(tally.outline(), Outline), is_whole=is_whole), None
        )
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
