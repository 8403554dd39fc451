"""What CloudEvents say is counted as the specification means it, or refused: in JSON, and in HTTP headers."""

import base64
import http.client
import json
import zlib

import pytest

ONE = {"Content-Type": "application/cloudevents+json"}
EVENT = {"specversion": "1.0", "source": "/app", "type": "answer"}


@pytest.fixture(scope="module", autouse=True)
def metrics(api):
    """Create metrics that count events of the type `answer`: one with a dimension, and one that looks into no
    data.
    """
    source = {"type": "answer", "dimensions": {"model": "$.model"}}
    for document in (
        {"code": "answers", "dimensions": [{"key": "model"}], "source": source},
        {"code": "plain", "source": {"type": "plain"}},
    ):
        assert api("POST", "/v1/metrics", document)[0] == 201


def models(api, account, metric="answers"):
    """Return an account's events by model."""
    found = api("GET", f"/v1/usage?metric={metric}&account={account}&group_by=model")[1]
    return {row["group"]["model"]: row["count"] for row in found["rows"]}


def binary(text):
    """Return text as `data_base64` has it."""
    return base64.b64encode(text.encode()).decode()


@pytest.mark.parametrize(
    "data",
    [
        {"data": {"model": "small"}},
        {"data_base64": binary('{"model": "small"}')},
        {"data": None, "data_base64": binary('{"model": "small"}'), "datacontenttype": "application/json"},
        {"specversion": "0.3", "datacontentencoding": "base64", "data": binary('{"model": "small"}')},
    ],
)
def test_data_count_in_every_form(api, data):
    """Binary data are JSON as well, with the same dimensions."""
    account = f"form-{zlib.crc32(json.dumps(data).encode())}"
    event = {**EVENT, "id": "1", "subject": account, **data}
    assert api("POST", "/v1/events", event, headers=ONE)[0] == 200
    assert models(api, account) == {"small": 1}


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ({"data": '{"model": "small"}'}, "not as text"),
        ({"data": ["small"]}, "not a JSON object"),
        ({"data_base64": binary('"small"')}, "not a JSON object"),
        ({"data_base64": binary("<model>small</model>")}, "binary data is not JSON"),
        ({"data_base64": "no base64"}, "binary data is not JSON"),
        ({"data_base64": binary("{}"), "data": {}}, "leave one of them out"),
    ],
)
def test_data_that_nobody_can_look_into_are_refused(api, data, cause):
    """They would count without their dimensions. A metric that looks for none takes any data."""
    event = {**EVENT, "id": "1", "subject": "unread", **data}
    status, problem, _ = api("POST", "/v1/events", event, headers=ONE)
    assert (status, cause in problem["detail"]) == (422, True), problem
    assert models(api, "unread") == {}
    account = f"any-{zlib.crc32(json.dumps(data).encode())}"
    event = {**event, "type": "plain", "subject": account}
    assert api("POST", "/v1/events", event, headers=ONE)[0] == 200


def send(address, subject, body=b"{}", **more):
    """Send an event in headers, whose values are bytes; return the status and the problem."""
    connection = http.client.HTTPConnection(address, timeout=30)
    attributes = {**EVENT, "id": "1", "subject": subject, **more}
    connection.putrequest("POST", "/v1/events")
    for name, value in attributes.items():
        for one in value if isinstance(value, list) else [value]:
            connection.putheader(f"ce-{name}", one)
    connection.putheader("Content-Length", str(len(body)))
    connection.endheaders(body)
    answer = connection.getresponse()
    found = answer.status, json.loads(answer.read())
    connection.close()
    return found


@pytest.mark.parametrize(
    ("header", "account"),
    [
        (b"plain name", "plain name"),
        (b"Jos%C3%A9", "José"),
        ("Zoë".encode(), "Zoë"),
        (b'"quoted name"', "quoted name"),
        (rb'"5\" of 100%25"', '5" of 100%'),
        (b"5%22", '5"'),
    ],
)
def test_headers_are_read_as_the_http_binding_says(api, node, header, account):
    """Quotation marks around a value are no part of it, and one round of percent-encoding is undone."""
    assert send(node.api_address, header)[0] == 200
    names = {one["account"] for one in api("GET", "/v1/accounts")[1]["accounts"]}
    assert account in names


@pytest.mark.parametrize(
    ("attributes", "cause"),
    [
        ({"subject": b"Jos%E9"}, "ce-subject has bytes that are not UTF-8"),
        ({"subject": b"Jos\xe9"}, "ce-subject has bytes that are not UTF-8"),
        ({"subject": b"%C0%A0"}, "ce-subject has bytes that are not UTF-8"),
        ({"subject": b'5" pipe'}, "write it as %22"),
        ({"subject": [b"acme", b"rival"]}, "ce-subject is there twice"),
        ({"subject": b"a", "id": b"%FF"}, "ce-id has bytes that are not UTF-8"),
    ],
)
def test_headers_that_could_mean_two_accounts_are_refused(node, attributes, cause):
    """Customers with names in Latin-1 would all be one."""
    status, problem = send(node.api_address, **attributes)
    assert (status, cause in problem["detail"]) == (400, True), problem


def test_a_space_after_the_subject_never_moves_usage_to_another_customer(api, node):
    """The space is dropped only while no account has it in its name."""
    assert send(node.api_address, b"bob ", id="1")[0] == 200
    assert send(node.api_address, b"bob%20", id="2")[0] == 200
    status, problem = send(node.api_address, b"bob ", id="3")
    assert (status, "%20" in problem["detail"]) == (400, True)
    assert [sum(models(api, name).values()) for name in ("bob", "bob%20")] == [1, 1]
