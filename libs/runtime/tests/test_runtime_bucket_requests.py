"""A request is repeated when a bucket is busy, refuses old credentials, or needs other clients."""

import itertools
from types import SimpleNamespace

import pytest
from bucket_server import RESET, BucketServer

from tallymark_runtime.object_stores import bucket_requests, bucket_urls, buckets
from tallymark_runtime.object_stores.bucket_requests import RENEWAL_S, RequestError
from tallymark_runtime.object_stores.targets import NoConditionsError, write_object
from tallymark_runtime.object_stores.urls import open_conditional_target

pytestmark = pytest.mark.usefixtures("without_credentials")

PART_BYTES = 64 * 1024
LARGE = bytes(2 * PART_BYTES)
# Each has its expected result. The bucket has the object `a/b/one`.
REQUESTS = {
    "size": (lambda target: target.size("a/b/one"), 1),
    "read": (lambda target: list(target.read("a/b/one")), [b"1"]),
    "names": (lambda target: target.names("a/b"), ["one"]),
    "readable_names": (lambda target: target.readable_names("a/b"), ["one"]),
    "folders": (lambda target: target.folders("a"), ["b"]),
    "write": (lambda target: write_object(target, "a/two", b"2"), None),
    "upload": (lambda target: write_object(target, "a/two", LARGE), None),
    "add": (lambda target: target.add("a/two", b"2"), True),
    "add_exclusively": (lambda target: target.add_exclusively("a/two", b"2"), True),
    "delete": (lambda target: target.delete("a/b/one"), None),
    "delete_all": (lambda target: target.delete_all("a/b", ["one"]), None),
}


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Let time pass only in pauses, and keep the client from repeating by itself."""
    clock = SimpleNamespace(now_s=0.0, monotonic_ns=lambda: int(clock.now_s * 1e9))
    clock.sleep = lambda seconds: setattr(clock, "now_s", clock.now_s + seconds)
    monkeypatch.setattr(bucket_requests, "time", clock)
    monkeypatch.setattr(bucket_urls, "RealClock", lambda: clock)
    monkeypatch.setattr(bucket_urls, "_RETRIES", 0)
    monkeypatch.setattr(buckets, "PART_BYTES", PART_BYTES)
    return clock


@pytest.fixture
def server():
    with BucketServer() as server:
        server.objects["of/us/a/b/one"] = b"1"
        yield server


@pytest.mark.parametrize("name", REQUESTS)
def test_every_request_outlasts_ten_seconds_of_slow_down(server, clock, name):
    server.code, server.refuse = "SlowDown", lambda _: 503 if clock.now_s < 10 else 0
    request, expected = REQUESTS[name]
    assert request(open_conditional_target(server.url("s3"))) == expected
    assert clock.now_s >= 10


@pytest.mark.parametrize(
    ("kind", "status", "code"),
    [
        ("s3", 409, "ConditionalRequestConflict"),
        ("s3", 500, "InternalError"),
        ("s3", 400, "RequestTimeout"),
        ("gs", 429, "TooManyRequests"),
        ("abfs", 503, "ServerBusy"),
    ],
)
def test_a_passing_failure_is_repeated_for_a_limited_time_and_takes_no_name(
    server, clock, kind, status, code
):
    server.code, server.refuse = code, lambda _: status
    target = open_conditional_target(server.url(kind))
    with pytest.raises(RequestError, match=f"(?s)is busy or failing.*{code}"):
        target.add_exclusively("a/two", b"2")
    assert 15 <= clock.now_s <= 17
    server.refuse = lambda _: status if clock.now_s < 18 else 0
    assert target.add_exclusively("a/two", b"2")


def test_a_conditional_write_is_repeated_after_a_reset(server, clock):
    server.refuse = lambda _: 0 if clock.now_s else RESET
    assert open_conditional_target(server.url("s3")).add_exclusively("a/two", b"2")
    assert len(server.requests) == 2


def test_a_url_can_limit_the_repeats(server, clock):
    server.refuse = lambda _: 429
    with pytest.raises(RequestError, match="429"):
        open_conditional_target(server.url("gs") + "&retry_limit_seconds=1").names("a")
    assert 1 <= clock.now_s < 2


@pytest.mark.ci
def test_a_part_is_repeated(server):
    count = itertools.count()
    server.refuse = lambda request: 503 if request.options.get("partNumber") == "2" and next(count) < 2 else 0
    write_object(open_conditional_target(server.url("s3")), "a/two", LARGE)
    assert server.objects["of/us/a/two"] == LARGE


def test_an_address_without_a_server_fails_at_once(server, clock):
    server.shutdown()
    server.socket.close()
    with pytest.raises(RequestError, match="can't be reached"):
        open_conditional_target(server.url("s3")).names("a")
    assert clock.now_s == 0


def write_profile(folder, key):
    (folder / "credentials").write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=x\n")


def with_only(server, key, status=400, code="ExpiredToken"):
    """Refuse all other keys, and return a target whose URL has none."""
    server.code = code
    server.refuse = lambda request: 0 if f"Credential={key}/" in request.headers["authorization"] else status
    return open_conditional_target(server.url("s3").replace("key:secret@", ""))


@pytest.mark.ci
@pytest.mark.parametrize(("status", "code"), [(400, "ExpiredToken"), (403, "AccessDenied")])
@pytest.mark.parametrize("name", REQUESTS)
def test_refused_credentials_are_read_again(server, tmp_path, name, status, code):
    write_profile(tmp_path, "first")
    target = with_only(server, "second", status, code)
    write_profile(tmp_path, "second")
    request, expected = REQUESTS[name]
    assert request(target) == expected


@pytest.mark.ci
def test_credentials_are_read_again_only_now_and_then(server, tmp_path, clock):
    """A file that makes no sense leaves the service's refusal as the error."""
    write_profile(tmp_path, "first")
    target = with_only(server, "second")
    (tmp_path / "credentials").write_text("[defa")
    for _ in range(2):
        with pytest.raises(RequestError, match="refuses the credentials"):
            target.names("a/b")
        write_profile(tmp_path, "second")
    clock.sleep(RENEWAL_S)
    assert target.names("a/b") == ["one"]


@pytest.mark.parametrize("folder", ["", "a/"])
def test_a_refusal_means_a_missing_object_only_if_the_listing_agrees(server, folder):
    """Ceph answers 403 for a missing object if the key may list only its folder."""
    server.objects[f"of/us/{folder}there"] = b"1"
    server.code, server.refuse = "AccessDenied", lambda request: 403 if request.key else 0
    target = open_conditional_target(server.url("s3"))
    clients = target._requests.clients
    assert target.size(f"{folder}missing") is None
    with pytest.raises(FileNotFoundError):
        list(target.read(f"{folder}missing"))
    assert target._requests.clients is clients  # an idle server asks for a missing object every second
    for name in ("there", "missing"):
        for request in (target.size, lambda name: list(target.read(name))):
            with pytest.raises(RequestError, match="403"):
                request(folder + name)
        server.refuse = lambda _: 403


@pytest.mark.parametrize("name", ["write", "upload", "add_exclusively"])
def test_a_bucket_with_object_lock_gets_checksums(server, name):
    server.is_locked = True
    target = open_conditional_target(server.url("s3"))
    request, expected = REQUESTS[name]
    assert request(target) == expected
    assert "of/us/a/two" in server.objects
    server.requests.clear()
    write_object(target, "a/three", b"3")
    assert len(server.requests) == 1


def test_an_upload_that_meets_a_new_lock_succeeds_the_next_time(server):
    target = open_conditional_target(server.url("s3"))
    write_object(target, "a/two", b"2")
    server.is_locked = True
    with pytest.raises(RequestError, match="Content-MD5"):
        write_object(target, "a/two", LARGE)
    write_object(target, "a/two", LARGE)
    assert (server.objects["of/us/a/two"], server.uploads) == (LARGE, {})


@pytest.mark.parametrize("status", [400, 501])
def test_a_refused_condition_is_told_from_a_refused_write(server, status):
    target = open_conditional_target(server.url("s3"))
    server.refuse = lambda request: status if "if-none-match" in request.headers else 0
    with pytest.raises(NoConditionsError, match=str(status)):
        target.add_exclusively("a/two", b"2")
    server.refuse = lambda _: status
    with pytest.raises(RequestError):
        target.add_exclusively("a/two", b"2")


def region_of(request):
    return request.headers["authorization"].split("/")[2]


@pytest.mark.parametrize("variable", ["AWS_REGION", "AWS_DEFAULT_REGION"])
def test_the_environment_names_the_region_until_amazon_knows_better(server, monkeypatch, variable):
    """Amazon's hosts set the variable to their own region."""
    monkeypatch.setenv(variable, "near")
    monkeypatch.setattr(bucket_urls, "_amazon", lambda _: f"127.0.0.1:{server.server_port}")
    monkeypatch.setattr(bucket_urls, "_region", lambda _: "far")
    url = "s3://key:secret@bucket/of/us?scheme=http"
    for options, expected in (("", "near"), ("&region=named", "named")):
        assert open_conditional_target(url + options).size("a/b/one") == 1
        assert region_of(server.requests[-1]) == expected
    server.refuse = lambda request: 0 if region_of(request) == "far" else 301
    assert open_conditional_target(url).size("a/b/one") == 1
    with pytest.raises(RequestError, match="region"):
        open_conditional_target(f"{url}&region=named").size("a/b/one")


@pytest.mark.ci
def test_the_variable_overrides_the_region_of_a_profile(server, monkeypatch, tmp_path):
    write_profile(tmp_path, "first")
    (tmp_path / "config").write_text("[default]\nregion=profile\n")
    monkeypatch.setenv("AWS_REGION", "auto")
    url = server.url("s3").replace("key:secret@", "").replace("&region=somewhere", "")
    assert open_conditional_target(url).size("a/b/one") == 1
    assert region_of(server.requests[-1]) == "auto"
