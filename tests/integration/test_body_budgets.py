"""Every route that reads a body gets bodies that are small when packed, and wide, deep or repetitive when
unpacked.

The bodies are made from the route's example in the test of rights, so a new route is covered by itself. Three
are sent at once, to a server that is killed at 1 GiB, while another caller stores events.
"""

import gzip
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest
from capped_server import ADMIN, MEMORY_MAX, Capped
from reference_clock import met_full_accept_queue
from services.api.tests.optional_fields import ALL_ROUTES, optional_fields
from services.api.tests.test_api_rights import GB, PLAN, POINTS, REQUESTS, RULES

from tallymark import Client, MetricSchema
from tallymark_api import limits

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]

ANSWER_SECONDS, OTHERS_SECONDS = 2.0, 0.5  # by `ReferenceClock`
PAUSE_SECONDS = 0.02  # between two events of the other caller
AT_ONCE = 3
HOLE = "a hole"
OTHERS_EVENT = b'{"account":"other","metric":"steady"}'
# The readers of files have limits of their own, and `test_heavy_requests.py` has their bodies.
WITH_BODY = [name for name, route in ALL_ROUTES.items() if route.body is not None and route.values_max]
JSON, PROTOBUF = "application/json", "application/x-protobuf"
EXPORT_STATUSES = {200, 400, 413}


def places(document, path=()):
    """Iterate over the paths of a document's arrays and objects, each with its value."""
    if isinstance(document, dict | list):
        yield path, document
        for key, entry in document.items() if isinstance(document, dict) else enumerate(document[:1]):
            yield from places(entry, (*path, key))


def with_hole(document, path):
    """Return a copy of a document with `HOLE` at a path."""
    if not path:
        return HOLE
    copy = document.copy()
    copy[path[0]] = with_hole(document[path[0]], path[1:])
    return copy


def fillings(value, values_max, bytes_max):
    """Iterate over JSON that can stand in place of an array or an object, with a name for each."""

    def repeated(item, most=values_max):
        count = min(
            most // (1 + item.count(",") + item.count("[") + item.count("{")), bytes_max // (len(item) + 1)
        )
        return "[" + (f"{item}," * count)[:-1] + "]"

    yield "too wide", repeated("{}", bytes_max)
    yield "deep", "[" * (values_max // 2) + "]" * (values_max // 2)
    if isinstance(value, list):
        yield "empty items", repeated("{}")
        yield "numbers", repeated("0.5")
        item = json.dumps(value[0], separators=(",", ":"))
        yield "equal items", repeated(item)
        yield "equal items, but not too many", repeated(item, min(values_max, 100_000))
    else:
        entry = json.dumps(next(iter(value.values()), "v"))
        count = min(
            values_max // (1 + entry.count(",") + entry.count("[") + entry.count("{")),
            bytes_max // (len(entry) + 12),
        )
        yield "many keys", json.dumps(value)[:-1] + "".join(f',"k{n}":{entry}' for n in range(count)) + "}"


def json_bodies(name):
    """Iterate over the bodies in JSON for a route."""
    route, example = ALL_ROUTES[name], RULES[name].body
    if name == "POST /v1/events":
        example = [example | {"id": "1", "properties": {"k": "v"}}]
    documents = [(example, ())]
    documents += [(example | {field: value}, (field,)) for field, value in optional_fields(name).items()]
    for document, below in documents:
        for path, value in places(document):
            if path[: len(below)] == below:
                frame = json.dumps(with_hole(document, path))
                for kind, text in fillings(
                    value, route.values_max - 100, route.bytes_max - len(frame) - 1_000
                ):
                    yield f"{kind} at {path}", JSON, frame.replace(json.dumps(HOLE), text).encode()


def field(number, body):
    """Return a field of protobuf that has a message or a text."""
    size, length = len(body), b""
    while size > 127:
        size, length = size >> 7, length + bytes([size & 127 | 128])
    return bytes([number << 3 | 2]) + length + bytes([size]) + body


def protobuf_bodies(name):
    """Iterate over the bodies in protobuf for a route of OTLP."""
    is_traces = name.endswith("traces")

    def attribute(key, value):
        return field(1, key) + field(2, value)

    def export(items, resource=b"", scopes=1):
        items = items if is_traces else field(2, field(1, b"g") + field(5, items))
        return field(1, field(1, resource) + field(2, items) * scopes)

    item, attributes = (2, 9) if is_traces else (1, 7)
    usage = (
        field(attributes, attribute(b"gen_ai.usage.input_tokens", b"\x18\x01"))
        if is_traces
        else b"\x31" + bytes([1] * 8)
    )
    nested = b""
    for _ in range(5_000):
        nested = field(5, field(1, nested))
    most = limits.OTLP_VALUES_MAX - 100
    for kind, body in {
        "too many items": export(field(item, b"") * (4 * 2**20 - 20)),
        "empty items": export(field(item, b"") * most),
        "attributes of an item": export(field(item, usage + field(attributes, b"") * most)),
        "attributes of all items": export(field(item, usage + field(attributes, b"") * 9_000) * 66),
        "attributes times scopes": export(
            field(item, usage), field(1, attribute(b"k", field(1, b"v"))) * 10_000, 10_000
        ),
        "a long account of many items": export(
            field(item, usage) * 20_000, field(1, attribute(b"a", field(1, b"x" * 2**22)))
        ),
        "deep": export(b"", field(1, attribute(b"k", nested))),
        "too long": bytes(200 * 2**20),
    }.items():
        yield kind, PROTOBUF, body


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Return a server with the metrics of the examples."""
    with closing(Capped(tmp_path_factory.mktemp("capped"))) as server:
        with Client(server.address, key=ADMIN) as client:
            for schema in (GB, REQUESTS, *POINTS, MetricSchema(code="secrets"), MetricSchema(code="steady")):
                client.metrics.create(schema)
            client.features.create(PLAN)
        # The first event of a server loads modules, which is no body's doing.
        assert timed(server, "POST", "/v1/events", OTHERS_EVENT, {})[0] == 200
        yield server


def timed(server, method, path, body, headers):
    """Send a request; return the answer's status, and the seconds until its end."""
    elapsed = server.clock.start()
    with closing(HTTPConnection(server.api, timeout=600)) as connection:
        connection.connect()
        assert not met_full_accept_queue(connection.sock)
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        answer.read()
    return answer.status, elapsed()


def send_at_once(server, name, media, body):
    """Send a body several times at once.

    Return the statuses, the longest time, and that of another caller's events meanwhile.
    """
    method, _, path = name.partition(" ")
    path = RULES[name].query or path
    packed, headers = gzip.compress(body, 1), {"Content-Type": media, "Content-Encoding": "gzip"}
    is_over, waits = threading.Event(), []

    def store_events():
        while not waits or not is_over.is_set():
            status, seconds = timed(server, "POST", "/v1/events", OTHERS_EVENT, {})
            assert status == 200
            waits.append(seconds)
            # By the wall clock, these events would take much of a slow server's time.
            paused = server.clock.start()
            while not is_over.wait(PAUSE_SECONDS) and paused() < PAUSE_SECONDS / 2:
                pass

    with ThreadPoolExecutor(AT_ONCE + 1) as pool:
        other = pool.submit(store_events)
        try:
            answers = list(pool.map(lambda _: timed(server, method, path, packed, headers), range(AT_ONCE)))
        finally:
            is_over.set()
        other.result()
    return {status for status, _ in answers}, max(seconds for _, seconds in answers), max(waits)


def bodies(name):
    """Iterate over all bodies for a route."""
    yield from json_bodies(name)
    if "/otlp/" in name:
        yield from protobuf_bodies(name)


def test_a_body_with_too_many_values_is_refused_at_every_route(server):
    for name in WITH_BODY:
        route = ALL_ROUTES[name]
        assert send_at_once(server, name, JSON, b"[" + b"0," * route.values_max + b"0]")[0] == {413}, name
    assert server.peak < MEMORY_MAX


def test_an_export_in_protobuf_is_answered_within_the_memory(server):
    name = "POST /otlp/v1/traces"
    for kind, media, body in protobuf_bodies(name):
        assert send_at_once(server, name, media, body)[0] <= EXPORT_STATUSES, kind
    assert server.peak < MEMORY_MAX


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(one, marks=pytest.mark.release) if one == "POST /otlp/v1/metrics" else one
        for one in WITH_BODY
    ],
)
def test_a_body_is_answered_soon_while_others_go_on(server, name):
    """A body that is stored, item by item, asks for the work of as many real items.

    Only the others' wait is bounded then.
    """
    slow = []
    for kind, media, body in bodies(name):
        statuses, seconds, waited = send_at_once(server, name, media, body)
        print(
            f"{name}: {kind}: {statuses} in {seconds:.2f} s, others {waited:.2f} s, peak {server.peak >> 20} "
            "MiB"
        )
        assert max(statuses) < 500, kind
        assert media != PROTOBUF or statuses <= EXPORT_STATUSES, kind
        is_usage = (kind.startswith("equal items") or "/v1/customers" in name) and max(statuses) < 300
        if waited > OTHERS_SECONDS or (seconds > ANSWER_SECONDS and not is_usage):
            slow.append((kind, seconds, waited))
    assert server.peak < MEMORY_MAX
    assert not slow
