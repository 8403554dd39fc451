"""What the spans and points of OpenTelemetry count, and what is said about those that don't."""

import http.client
import json
import time
from contextlib import closing
from functools import partial

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tallymark_api import limits
from tallymark_api.otlp.duplicates import EXPORTER, Twins
from tallymark_api.otlp.messages import JSON, TRACES
from tallymark_api.otlp.points import spans_of
from tallymark_api.otlp.protobuf_size import protobuf_messages
from tallymark_documents.json_size import json_values
from tallymark_documents.problems import ProblemError

pytestmark = pytest.mark.ci

SECOND = 10**9
NOW = (time.time_ns() // SECOND - 60) * SECOND
SPANS = "otlp:spans:gen_ai.usage"
OPERATION = "gen_ai.operation.name"


@pytest.fixture
def code(request):
    """Return a name that only this test uses: for its metric, its instrument and the attribute of its
    accounts.
    """
    return request.node.name.replace("[", "_").strip("]")[-60:].lstrip("_")


def attributes(entries):
    kinds = {int: "intValue", str: "stringValue"}
    return [{"key": key, "value": {kinds[type(value)]: str(value)}} for key, value in entries.items()]


class Meter:
    """A metric with a source of OpenTelemetry.

    It is deleted after its test, so that it counts no later spans.
    """

    def __init__(self, api, code):
        self.api, self.code, self.made = api, code, []

    def create(self, kind=None, *, suffix="", value="$.value", where=None, by=None, **more):
        source = {"type": kind or f"otlp:{self.code}", "account": "$.customer", "value": value}
        source |= {"where": where or {}, "dimensions": {by: f"$.{by}"} if by else {}}
        document = {
            "code": self.code + suffix,
            "aggregation": "sum",
            "source": source,
            "dimensions": [{"key": by}] if by else [],
        }
        status, answer, _ = self.api("POST", "/v1/metrics", document | more)
        assert status == 201, answer
        self.made.append(self.code + suffix)

    def usage(self, suffix="", query="period=all"):
        return self.api("GET", f"/v1/usage?account=acme&metric={self.code}{suffix}&{query}")[1]

    def spans(self, *each, scope="a"):
        """Export spans of one trace; each is its number, that of its parent, and its attributes."""
        spans = [
            {
                "traceId": "5a" * 16,
                "spanId": f"{own:016x}",
                "parentSpanId": f"{parent:016x}" if parent else "",
            }
            | {"endTimeUnixNano": str(NOW), "attributes": attributes(values)}
            for own, parent, values in each
        ]
        return self.api(
            "POST",
            "/otlp/v1/traces",
            {"resourceSpans": [{"scopeSpans": [{"scope": {"name": scope}, "spans": spans}]}]},
        )[:2]

    def export(self, kind, *points, resource=None, **data):
        """Return an export of points; each is its time, its value, and further attributes."""
        data["dataPoints"] = [
            {"startTimeUnixNano": str(NOW - SECOND), "timeUnixNano": str(at), "asDouble": value}
            | {"attributes": attributes({"customer": "acme"} | more)}
            for at, value, more in points
        ]
        scopes = [{"metrics": [{"name": self.code, kind: data}]}]
        return {
            "resourceMetrics": [
                {"resource": {"attributes": attributes(resource or {})}, "scopeMetrics": scopes}
            ]
        }

    def post(self, export):
        return self.api("POST", "/otlp/v1/metrics", export)[:2]

    def notes(self):
        found = self.api("GET", "/v1/events/latest")[1]["telemetry"]
        return [note for note in found if self.code in f"{note['metric']} {note['type']}"]


@pytest.fixture
def meter(api, code):
    found = Meter(api, code)
    yield found
    for made in found.made:
        api("DELETE", f"/v1/metrics/{made}")


def call(given, made, operation="chat", **more):
    tokens = {"gen_ai.usage.input_tokens": given, "gen_ai.usage.output_tokens": made}
    return {"customer": "acme", **tokens, **({OPERATION: operation} if operation else {}), **more}


def test_a_value_that_is_an_attribute_counts_once_for_a_span(meter):
    for kind in ("input_tokens", "cache_read.input_tokens"):
        meter.create(SPANS, suffix=kind[:2], value=f"$.gen_ai.usage.{kind}")
    meter.create(SPANS)
    cached = call(1_000, 40, **{"gen_ai.usage.cache_read.input_tokens": 800})
    for _ in range(2):
        assert meter.spans((1, 0, cached), (2, 0, call(5, 1))) == (200, {})
    assert [meter.usage(suffix)["total"] for suffix in ("in", "ca", "")] == ["1005", "800", "1046"]


def test_a_span_without_an_id_is_refused_and_its_parent_counts(meter):
    meter.create(SPANS)
    status, answer = meter.spans((0, 1, call(5, 1)), (1, 0, call(5, 1)))
    assert status == 200
    assert "its span has no id" in str(answer)
    assert meter.usage()["total"] == "6"


def test_tokens_by_price_have_each_cached_token_once(meter):
    for kind in ("input", "output", "cache_read", "cache_write"):
        meter.create(SPANS, suffix=kind, value="$.tallymark.tokens", where={"$.gen_ai.token.type": [kind]})
    cached = {"gen_ai.usage.cache_read.input_tokens": 800, "gen_ai.usage.cache_creation.input_tokens": 150}
    apart = {
        "gen_ai.usage.cache_read_input_tokens": 7_000
    }  # an instrumentation that passes Anthropic's input on
    spans = [
        (2, 1, call(1_000, 40, **cached)),
        (1, 0, call(1_000, 40, **cached)),
        (3, 0, call(5, 1)),
        (4, 0, call(2, 0, **apart)),
    ]
    for _ in range(2):
        assert meter.spans(*spans) == (200, {})
    totals = [meter.usage(kind)["total"] for kind in ("input", "output", "cache_read", "cache_write")]
    assert totals == ["57", "41", "7800", "150"]


@pytest.mark.parametrize("operation", ["invoke_agent", "execute_tool", "chat", None])
@pytest.mark.parametrize("apart", [False, True])
def test_a_span_that_repeats_its_children_adds_nothing(meter, operation, apart):
    meter.create(SPANS)
    spans = [(2, 1, call(120, 30)), (3, 1, call(200, 50)), (1, 0, call(320, 80, operation))]
    for some in [spans[:1], spans[:1], spans[1:2], spans[2:]] if apart else [spans[::-1]]:
        assert meter.spans(*some) == (200, {})
    assert meter.usage()["total"] == "400"
    assert [note["points"] for note in meter.notes()] == [1]


def test_a_call_counts_beside_other_calls_within_it(meter):
    meter.create(SPANS)
    meter.spans(
        (2, 1, call(10, 1)),
        (1, 0, call(500, 7)),
        (4, 3, call(9, 0) | {"customer": "other"}),
        (3, 0, call(9, 0)),
    )
    assert meter.usage()["total"] == "527"


def test_a_source_chooses_spans_by_attributes(meter, api):
    meter.create(SPANS, suffix="1", where={f"$.{OPERATION}": ["invoke_agent"]})
    meter.create(SPANS, suffix="2", where={"$.otel.scope.name": ["b"], "$.tier": ["1", "2"]})
    meter.spans((1, 0, call(7, 0, "invoke_agent")), (2, 0, call(20, 0, tier=1)))
    meter.spans(
        (3, 0, call(300, 0, tier=2)), (4, 0, call(4_000, 0, tier=3)), (5, 0, call(50_000, 0)), scope="b"
    )
    assert [meter.usage(suffix)["total"] for suffix in "12"] == ["7", "300"]
    assert api("GET", f"/v1/metrics/{meter.code}1")[1]["source"]["where"] == {
        f"$.{OPERATION}": ["invoke_agent"]
    }
    status, answer, _ = api(
        "POST", "/v1/metrics", {"code": "c", "source": {"type": "t", "where": {"$.a": ["b"]}}}
    )
    assert (status, "where" in answer["detail"]) == (400, True)


def test_where_chooses_a_type_of_token(meter):
    meter.create(SPANS, where={"$.gen_ai.token.type": ["input"]})
    meter.spans((2, 1, call(100, 20)), (1, 0, call(100, 20)))
    assert meter.usage()["total"] == "100"


def test_a_child_that_does_not_count_takes_nothing_from_its_parent(meter, api):
    """One lacks the metric's attribute, and one comes with a key for another account."""
    meter.create(SPANS, value="$.cost")
    meter.spans((2, 1, call(100, 20)), (1, 0, call(100, 20, cost=3)))
    secret = api("POST", "/v1/keys", {"name": "other", "allow": ["ingest"], "accounts": ["other"]})[1][
        "secret"
    ]
    bound = Meter(partial(api, headers={"Authorization": f"Bearer {secret}"}), meter.code)
    assert bound.spans((4, 3, call(1, 1, cost=40)))[0] == 403
    meter.spans((3, 0, call(1, 1, cost=40)))
    assert meter.usage()["total"] == "43"


@pytest.mark.parametrize("no_call", ["execute_tool", "agent_step"])
def test_a_call_without_tokens_is_listed(meter, no_call):
    meter.create(SPANS)
    assert meter.spans(*((n, 0, {OPERATION: name}) for n, name in enumerate(("chat", no_call), 1))) == (
        200,
        {},
    )
    assert [(note["points"], "include_usage" in note["detail"]) for note in meter.notes()] == [(1, True)]


def test_json_may_have_unknown_fields_and_numbers_in_any_form(meter):
    meter.create()
    export = meter.export("sum", (NOW, None, {}), aggregationTemporality="1")
    [point] = export["resourceMetrics"][0]["scopeMetrics"][0]["metrics"][0]["sum"]["dataPoints"]
    point |= {"asInt": "5e0", "name": "x", "future": {"count": "many"}}
    assert meter.post(export) == (200, {})
    point["asInt"] = "5.5"
    assert meter.post(export)[0] == 400
    assert meter.usage()["total"] == "5"
    point |= {"asInt": None, "as_int": "7"}  # the names of protobuf
    assert meter.post({"resource_metrics": export["resourceMetrics"]}) == (200, {})
    assert meter.usage()["total"] == "12"


@pytest.mark.parametrize(("other", "status"), [(100, 200), (30, 400)])
def test_two_processes_may_report_only_the_same_level(meter, other, status):
    meter.create(aggregation="time_average")
    exports = [
        meter.export("gauge", (NOW, level, {}), resource={"host": n}) for n, level in enumerate((100, other))
    ]
    assert meter.post({"resourceMetrics": [one["resourceMetrics"][0] for one in exports]})[0] == status


def test_readings_of_a_gauge_are_levels(meter):
    meter.create(aggregation="time_sum", time_unit="second", by="volume")
    for second, level in [
        (0, 100),
        (10, 100),
        (30, 40),
        (10, 100),
        (20, 70),
    ]:  # one is repeated, and one is late
        assert meter.post(meter.export("gauge", (NOW + second * SECOND, level, {"volume": "a"}))) == (200, {})
    assert (
        meter.post(meter.export("gauge", (NOW, 1, {"volume": "b"}), (NOW + 40 * SECOND, 0, {"volume": "b"})))[
            0
        ]
        == 200
    )
    start, end = (
        time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(NOW // SECOND + second)) for second in (0, 50)
    )
    found = meter.usage(query=f"from={start}&to={end}")
    assert (float(found["amount"]), float(found["total"])) == (40, 100 * 20 + 70 * 10 + 40 * 20 + 40)


def test_readings_that_would_replace_each_other_are_refused(meter):
    meter.create(aggregation="time_average")
    status, answer = meter.post(meter.export("gauge", (NOW, 5, {"volume": "a"}), (NOW, 7, {"volume": "b"})))
    assert (status, "declare those attributes as dimensions" in answer["message"]) == (400, True)
    assert meter.usage()["count"] == 0
    too_many = [(NOW + number, 1, {}) for number in range(limits.OTLP_LEVELS_MAX + 1)]
    assert meter.post(meter.export("gauge", *too_many))[0] == 413


def test_deltas_stay_changes_of_an_amount(meter):
    meter.create(aggregation="time_average")
    assert (
        meter.post(meter.export("sum", (NOW, 5, {}), (NOW + SECOND, -2, {}), aggregationTemporality=1))[0]
        == 200
    )
    assert float(meter.usage()["amount"]) == 3


def test_points_without_a_metric_or_an_account_are_listed(meter):
    export = meter.export("sum", (NOW, 100, {}), (NOW + 1, 7.5, {}), aggregationTemporality=1)
    assert meter.post(export) == (200, {})
    assert [(note["metric"], note["points"]) for note in meter.notes()] == [(None, 2)]
    meter.create(decimals=1)
    assert meter.post(json.loads(json.dumps(export).replace('"customer"', '"user"')))[0] == 400
    assert [(note["metric"], note["points"], note["usage"]) for note in meter.notes()[:1]] == [
        (meter.code, 2, "107.5")
    ]


@pytest.mark.parametrize(
    ("value", "total"), [(3.0000000000000013, "3"), (2.9999999999999996, "3"), (2.5, "0"), (1e-15, "0")]
)
def test_a_metric_without_decimals_takes_the_noise_of_floats_and_no_fraction(meter, value, total):
    meter.create()
    assert meter.post(meter.export("sum", (NOW, value, {}), aggregationTemporality=1))[0] == (
        400 if total == "0" else 200
    )
    assert meter.usage()["total"] == total


def test_the_first_value_of_an_observable_counter_gets_a_warning(meter):
    meter.create()
    for at, has_warning in ((NOW - SECOND, True), (NOW, False)):
        status, answer = meter.post(
            meter.export("sum", (at, 500, {}), aggregationTemporality=1, isMonotonic=True)
        )
        assert (status, "observable counter" in json.dumps(answer)) == (200, has_warning)
    assert [note["points"] for note in meter.notes()] == [1]


@pytest.mark.parametrize(("resource", "has_warning"), [({}, True), ({"service.instance.id": "1"}, False)])
def test_a_repeat_without_an_instance_gets_a_warning(meter, resource, has_warning):
    meter.create()
    export = meter.export("sum", (NOW, 1, {}), resource=resource, aggregationTemporality=1)
    assert meter.post(export) == (200, {})
    assert ("service.instance.id" in json.dumps(meter.post(export)[1])) == has_warning
    assert meter.usage()["total"] == "1"


def test_equal_exports_of_two_node_processes_count_each(meter, node, monkeypatch):
    monkeypatch.setattr("tallymark_api.otlp.duplicates._TOGETHER_NS", 600 * SECOND)
    meter.create()
    body = json.dumps(meter.export("sum", (NOW, 1, {}), aggregationTemporality=1))
    with (
        closing(http.client.HTTPConnection(node.api_address)) as one,
        closing(http.client.HTTPConnection(node.api_address)) as other,
    ):
        for connection in (one, other, other, one):
            connection.request("POST", "/otlp/v1/metrics", body, {"User-Agent": f"{EXPORTER}/1"})
            assert connection.getresponse().read()
    assert meter.usage()["total"] == "2"


class Connection:
    connected = True


def test_a_late_export_or_one_after_a_lost_connection_is_a_repeat():
    twins, first = Twins(), Connection()
    assert [twins.number_of(b"late", Connection(), at) for at in (0, SECOND // 100, SECOND)] == [0, 1, 0]
    assert twins.number_of(b"lost", first, SECOND) == 0
    first.connected = False
    assert twins.number_of(b"lost", Connection(), SECOND + 1) == 0


def test_values_are_counted_outside_of_texts():
    assert json_values(rb'{"a,[\"{": [1, 2, "\\"], "b": {"c": null}}') == 7
    assert json_values(b'["\\') == 2


def test_messages_are_counted_by_their_types_and_malformed_bytes_are_told():
    def count(body):
        return protobuf_messages(body, ExportTraceServiceRequest.DESCRIPTOR)

    span = {
        "name": "\x12\x00" * 9,
        "end_time_unix_nano": 1,
        "flags": 1,
        "kind": 1,
        "attributes": [{"value": {}}],
    }
    body = ExportTraceServiceRequest(
        resource_spans=[{"scope_spans": [{"spans": [span, {}]}]}]
    ).SerializeToString()
    assert count(body) == 7
    assert {count(body[:end]) for end in range(1, len(body))} == {None}
    assert {count(other) for other in (b"\x0b", b"\x0a" + b"\xff" * 9 + b"\x01", b"\xff" * 11)} == {None}


def test_items_in_json_are_counted_in_both_spellings_before_their_fields_are_read(monkeypatch):
    monkeypatch.setattr(limits, "EVENTS_MAX", 6)

    def read(*spans):
        scopes = [{"spans": [span]} for span in spans]
        export = {"resourceSpans": [{"scopeSpans": scopes[:1]}, {"scope_spans": scopes[1:]}]}
        return TRACES.request(json.dumps(export).encode(), JSON)

    found = read({"trace_id": "01"}, {"traceId": "02", "trace_id": "not read"})
    assert [span.trace_id for span, _ in spans_of(found)] == [b"\x01", b"\x02"]
    with pytest.raises(ProblemError, match="over 6 points, spans and scopes"):
        read({"traceId": "not read"}, {}, {})
