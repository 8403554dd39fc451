"""Object stores with strict rules, failed requests and slow answers, and the forms of their URLs."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from bucket_server import BucketServer, Request
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tallymark_protocol.errors import InvalidRequestError
from tallymark_runtime.object_stores import bucket_urls, buckets
from tallymark_runtime.object_stores.buckets import MARKER, PARTS_MAX
from tallymark_runtime.object_stores.targets import (
    ColdStorageError,
    ConditionalTarget,
    without_secrets,
    write_object,
)
from tallymark_runtime.object_stores.urls import open_target

pytestmark = pytest.mark.usefixtures("without_credentials")

PART_BYTES = 64 * 1024
PIECE = bytes(PART_BYTES // 2)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buckets, "PART_BYTES", PART_BYTES)


@pytest.fixture
def server() -> Iterator[BucketServer]:
    with BucketServer() as server:
        yield server


@pytest.mark.parametrize("kind", ["s3", "gs", "abfs"])
def test_many_objects_are_deleted_despite_a_missing_one(server: BucketServer, kind: str) -> None:
    """This server also refuses S3's bulk deletions."""
    server.objects = {f"of/us/folder/{name}": b"" for name in "bcd"}
    open_target(server.url(kind)).delete_all("folder", ["a", "b", "c"])
    assert list(server.objects) == ["of/us/folder/d"]
    server.refuse = lambda _: 403
    with pytest.raises(OSError, match="403"):
        open_target(server.url(kind)).delete_all("folder", ["d"])


def test_a_store_without_streaming_checksums_takes_objects(server: BucketServer) -> None:
    """Many compatible stores refuse checksums that come with the content."""
    server.rights = ""
    target = open_target(server.url("s3"))
    for name, pieces in (("small", 1), ("large", 5)):
        writer = target.create(f"a/{name}")
        for _ in range(pieces):
            writer.write(PIECE)
        writer.commit()
        assert len(server.objects[f"of/us/a/{name}"]) == pieces * len(PIECE)


def test_a_key_with_rights_for_one_folder_is_enough(server: BucketServer) -> None:
    """The client writes no objects for the folders above."""
    # A key that may not list the bucket gets 403 for a missing object.
    server.refuse = lambda request: (
        403 if request.method == "HEAD" and request.key not in server.objects else 0
    )
    target = open_target(server.url("s3"), "inner")
    assert target.size("a/one") is None
    write_object(target, "a/one", b"1")
    writer = target.create("a/large")
    for _ in range(3):
        writer.write(PIECE)
    writer.commit()
    assert target.add("b/two", b"2")
    assert target.size("a/large") == 3 * len(PIECE)
    assert target.names("a") == ["large", "one"]
    target.delete("a/large")
    assert set(server.objects) == {f"of/us/inner/{name}" for name in ("a/one", "b/two", MARKER)}


@pytest.mark.parametrize("kind", ["s3", "abfs"])
@pytest.mark.parametrize("data", [b"", b"1", bytes(2 * PART_BYTES)], ids=["empty", "small", "in parts"])
def test_an_object_in_cold_storage_is_missing_until_it_is_stored_again(
    server: BucketServer, kind: str, data: bytes
) -> None:
    """Its name stays taken meanwhile."""
    server.objects, server.cold = {"of/us/a/cold": data, "of/us/a/warm": data}, {"of/us/a/cold"}
    target = open_target(server.url(kind))
    with pytest.raises(ColdStorageError, match="in cold storage: 'a/cold'"):
        list(target.read("a/cold"))
    assert (target.readable_names("a"), target.names("a")) == (["warm"], ["cold", "warm"])
    assert target.size("a/cold") == len(data)
    assert not target.add("a/cold", b"other")
    write_object(target, "a/cold", data)
    assert target.readable_names("a") == ["cold", "warm"]
    assert b"".join(target.read("a/cold")) == data


@pytest.mark.ci
def test_a_large_folder_is_searched_for_cold_storage_with_few_requests(server: BucketServer) -> None:
    """S3's rules pass over small objects by default."""
    names = [f"{number:03d}" for number in range(200)]
    large = names[100::10]
    server.objects = {f"of/us/a/{name}": b"large" if name in large else b"1" for name in names}
    target = open_target(server.url("s3"))
    assert target.readable_names("a") == names
    assert len(server.requests) < 40
    server.cold = {f"of/us/a/{name}" for name in large[:5]}
    assert target.readable_names("a") == [name for name in names if name not in large[:5]]
    server.requests.clear()
    assert target.readable_names("a", ["110", "111"]) == ["111"]
    assert len(server.requests) == 3


def test_objects_that_stand_for_folders_are_ignored(server: BucketServer) -> None:
    """Other programs write them, and old backups have them."""
    server.objects = {"of/us/": b"", "of/us/a/": b"", "of/us/a/one": b"1", "of/us/a/inner/": b""}
    target = open_target(server.url("s3"))
    assert target.names("a") == ["one"]
    assert target.size("a/one") == 1


@pytest.mark.parametrize("failing", ["1", "2", "3", "the end"])
def test_a_failed_upload_leaves_no_parts(server: BucketServer, failing: str) -> None:
    """Parts in the bucket would be invisible and charged for."""

    def refuse(request: Request) -> int:
        is_end = request.method == "POST" and "uploadId" in request.options
        return 403 if request.options.get("partNumber") == failing or (is_end and failing == "the end") else 0

    server.refuse = refuse
    target = open_target(server.url("s3"))
    writer = target.create("a/one")

    def write() -> None:
        for _ in range(5):
            writer.write(PIECE)
        writer.commit()

    with pytest.raises(OSError, match="403"):
        write()
    writer.abort()  # a second end of the upload does no harm
    assert (server.uploads, list(server.objects)) == ({}, [f"of/us/{MARKER}"])


def test_a_waiting_upload_can_be_aborted(server: BucketServer) -> None:
    """The thread that writes a piece ends with an error, and no parts are left."""
    gate, arrived = threading.Event(), threading.Semaphore(0)

    def refuse(request: Request) -> int:
        if "partNumber" in request.options:
            arrived.release()
            gate.wait(10)
        return 0

    server.refuse = refuse
    writer = open_target(server.url("s3")).create("a/one")

    def write() -> None:
        while True:
            writer.write(PIECE)

    with ThreadPoolExecutor(2) as threads:
        writing = threads.submit(write)
        for _ in range(PARTS_MAX):
            arrived.acquire()
        giving_up = threads.submit(writer.abort)
        gate.set()
        giving_up.result()
        assert isinstance(writing.exception(), OSError)
    assert (server.uploads, list(server.objects)) == ({}, [f"of/us/{MARKER}"])


def test_a_slow_store_makes_its_writer_wait(server: BucketServer) -> None:
    """The bytes in memory are bounded."""
    gate = threading.Event()
    server.refuse = lambda request: int("partNumber" in request.options and not gate.wait(10))
    writer = open_target(server.url("s3")).create("a/one")
    pieces = (PARTS_MAX + 2) * PART_BYTES // len(PIECE) + 2
    written = 0

    def write() -> None:
        nonlocal written
        for _ in range(pieces):
            writer.write(PIECE)
            written += 1
        writer.commit()

    thread = threading.Thread(target=write)
    thread.start()
    thread.join(0.2)  # enough time for a writer that doesn't wait
    assert written * len(PIECE) <= (PARTS_MAX + 2) * PART_BYTES
    gate.set()
    thread.join()
    assert len(server.objects["of/us/a/one"]) == pieces * len(PIECE)


@pytest.mark.ci
@pytest.mark.parametrize("conditions", ["heeded", "ignored", "refused"])
def test_one_name_is_given_to_one_object_at_most(
    server: BucketServer, monkeypatch: pytest.MonkeyPatch, conditions: str
) -> None:
    """Several writers add an object under the same name. Some stores ignore or refuse conditional writes."""
    monkeypatch.setattr(bucket_urls, "_RETRIES", 0)
    server.conditions = conditions
    told: list[str] = []
    targets = [open_target(server.url("s3"), tell=told.append) for _ in range(4)]
    given = 0
    with ThreadPoolExecutor(len(targets)) as threads:
        for turn in range(5):
            got = list(threads.map(lambda n, turn=turn: targets[n].add(f"a/{turn}", b"%d" % n), range(4)))
            assert got.count(True) <= 1
            assert server.objects.get(f"of/us/a/{turn}") == (b"%d" % got.index(True) if any(got) else None)
            given += any(got)
    assert targets[0].add("a/last", b"1")
    assert not targets[1].add("a/last", b"2")
    assert given == 5 or conditions != "heeded"
    assert len(told) == (0 if conditions == "heeded" else len(targets))
    assert all("conditional writes" in sentence for sentence in told)
    assert {key for key in server.objects if "claim" in key} == set()


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("s3://k:s@b/of/us?region=eu-west-1", ("b", "of/us", "https://s3.eu-west-1.amazonaws.com")),
        ("s3://k:s@b?region=cn-north-1", ("b", "", "https://s3.cn-north-1.amazonaws.com.cn")),
        ("s3://k:s@b/a%20b/?endpoint_override=h:9", ("b", "a b", "https://h:9")),
        ("s3://k:s@b/~a+b?endpoint_override=h&scheme=http", ("b", "~a+b", "http://h")),
        ("s3://k:s@b/a?endpoint_override=http://h:9&allow_bucket_deletion=true", ("b", "a", "http://h:9")),
        ("s3://k:s@b/a?endpoint_override=h:9&force_virtual_addressing=true", ("b", "a", "https://b.h:9")),
        ("s3://k:s@b?region=x&force_virtual_addressing=1", ("b", "", "https://b.s3.x.amazonaws.com")),
        ("s3://k:s@b/a?endpoint_override=h:9&force_virtual_addressing=false", ("b", "a", "https://h:9")),
        ("gs://anonymous@b/a?endpoint_override=h:9&location=EU", ("b", "a", "http://h:9")),
        ("gcs://anonymous@b?endpoint_override=h:9&scheme=https", ("b", "", "https://h:9")),
        ("abfs://acc.blob.core.windows.net/c/a/b", ("c", "a/b", "https://acc.blob.core.windows.net")),
        ("abfss://c@acc.dfs.core.windows.net/a", ("c", "a", "https://acc.blob.core.windows.net")),
        ("abfs://c:a2V5@acc.dfs.core.windows.net", ("c", "", "https://acc.blob.core.windows.net")),
        ("abfs://acc:a2V5@c/a", ("c", "a", "https://acc.blob.core.windows.net")),
        ("abfs://acc:a2V5@h:9/c/a?enable_tls=false", ("c", "a", "http://h:9/acc")),
        ("abfs://acc@c/a?sv=1&sig=a%2B%3D", ("c", "a", "https://acc.blob.core.windows.net")),
        ("abfs://acc@c/a?blob_storage_authority=.x.y", ("c", "a", "https://acc.x.y")),
        ("abfs://acc@c/a?credential_kind=anonymous", ("c", "a", "https://acc.blob.core.windows.net")),
    ],
)
def test_urls_of_object_stores_are_read(url: str, expected: tuple[str, str, str]) -> None:
    """They have the forms that `pyarrow.fs` takes."""
    place = bucket_urls.read_url(url)
    names = ("aws_endpoint_url_s3", "base_url", "endpoint")
    endpoint = next(place.settings[name] for name in names if name in place.settings)
    assert (place.bucket, place.folder, endpoint) == expected
    assert place.http["allow_http"] == endpoint.startswith("http://")


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("s3://k:secret@b/a?region=x&nothing=1", "no option 'nothing'"),
        ("s3://k:secret@b/a?region=x&allow_bucket_creation=perhaps", "must be true or false"),
        ("s3://k:secret@b/../a?region=x", "illegal"),
        ("s3://k:s@b/a?region=x&tls_ca_dir_path=/dev/null", "no certificates"),
        ("s3://k:secret@b/a?endpoint_override=127.0.0.1:9&force_virtual_addressing=true", "a host name"),
        ("s3://k:secret@b/a?endpoint_override=[::1]:9&force_virtual_addressing=true", "a host name"),
        ("s3:///a?region=x", "names no bucket"),
        ("gs://anonymous@b/a?retry_limit_seconds=inf", "must be above 0"),
        ("gs://somebody@b/a", "anonymous"),
        ("abfs://c/a", "names no storage account"),
        ("abfs://acc@c/a?tenant_id=secret", "belong together"),
        ("abfs://acc@c/a?credential_kind=secret", "must be one of"),
    ],
)
def test_a_bad_url_of_an_object_store_is_refused(url: str, reason: str) -> None:
    """The error has the reason, and no password."""
    with pytest.raises(InvalidRequestError, match="not a valid storage location") as caught:
        open_target(url)
    assert reason in str(caught.value)
    assert "k:secret" not in str(caught.value)


@pytest.mark.ci
def test_the_manual_has_a_valid_url_for_each_service(monkeypatch: pytest.MonkeyPatch) -> None:
    """Opening a target sends no request, if its URL names a region or an endpoint."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "made-up")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "made-up")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "a2V5")
    monkeypatch.delattr(bucket_urls, "_region")
    page = (Path(__file__).parents[3] / "docs/reference/backups.md").read_text()
    hosts = {}
    for service, url in re.findall(r"^\| (\w+)[^|]*\| `(\w+://[^`]+)`", page, re.MULTILINE):
        assert isinstance(open_target(url), ConditionalTarget)
        place = bucket_urls.read_url(url)
        assert place.folder == "folder"
        hosts[service] = place.settings.get("aws_endpoint_url_s3")
    assert len(hosts) == 12
    assert hosts["Amazon"] == "https://s3.eu-central-1.amazonaws.com"
    assert hosts["Tigris"] == "https://bucket.t3.storage.dev"
    assert hosts["Railway"] == "https://bucket.storage.railway.app"


def test_urls_are_shown_without_secrets() -> None:
    """Other people may read the command's output."""
    assert without_secrets("s3://key:secret@b/a?region=x") == "s3://key@b/a?…"
    assert without_secrets("abfs://acc@c/a?sig=x") == "abfs://acc@c/a?…"
    assert without_secrets("/some/folder?") == "/some/folder?"


def key_of(server: BucketServer) -> str:
    return server.requests[-1].headers["authorization"].partition("Credential=")[2].partition("/")[0]


@pytest.mark.ci
def test_credentials_come_from_the_url_the_environment_or_a_profile(
    server: BucketServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """This is their order, too. An endpoint in the URL overrides the environment's."""
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1")
    url = server.url("s3")
    without = url.replace("key:secret@", "")
    profiles = (
        "[default]\naws_access_key_id=first\naws_secret_access_key=x\n[other]\naws_access_key_id=second\n"
    )
    (tmp_path / "credentials").write_text(f"{profiles}aws_secret_access_key=x\n")
    open_target(without).size("a")
    assert key_of(server) == "first"
    monkeypatch.setenv("AWS_PROFILE", "other")
    open_target(without).size("a")
    assert key_of(server) == "second"
    monkeypatch.setenv("AWS_PROFILE", "missing")
    with pytest.raises(InvalidRequestError, match="missing"):
        open_target(without)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "third")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "x")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    open_target(without).size("a")
    assert key_of(server) == "third"
    assert server.requests[-1].headers["x-amz-security-token"] == "token"
    open_target(url).size("a")
    assert key_of(server) == "key"
    assert "x-amz-security-token" not in server.requests[-1].headers


@pytest.mark.parametrize("kind", ["gs", "abfs"])
def test_an_unfinished_object_is_invisible(server: BucketServer, kind: str) -> None:
    """That holds for Google's and Azure's stores, too: a killed backup leaves no empty manifest."""
    target = open_target(server.url(kind))
    writer = target.create("a/one")
    for _ in range(4):
        writer.write(PIECE)
    assert target.names("a") == []
    assert target.size("a/one") is None
    writer.commit()
    assert target.size("a/one") == 4 * len(PIECE)


@pytest.mark.parametrize(
    ("kind", "code"), [("s3", "NoSuchBucket"), ("gs", "NoSuchBucket"), ("abfs", "ContainerNotFound")]
)
def test_a_missing_bucket_is_an_error_that_names_it(server: BucketServer, kind: str, code: str) -> None:
    """The error says that the bucket has to be created first."""
    server.refuse = lambda _: 404
    server.code = code
    target = open_target(server.url(kind))
    attempts: list[Callable[[], object]] = [
        lambda: target.names("a"),
        lambda: target.add("a/one", b"1"),
        lambda: list(target.read("a/one")),
        lambda: write_object(target, "a/one", b"1"),
        lambda: write_object(target, "a/one", bytes(2 * PART_BYTES)),
    ]
    for attempt in attempts:
        with pytest.raises(OSError, match="no bucket or container 'bucket': it has to be created first"):
            attempt()


def test_a_missing_bucket_at_amazon_is_found_by_its_region(monkeypatch: pytest.MonkeyPatch) -> None:
    """The look-up of the region fails first."""

    def resolve(bucket: str) -> str:
        raise OSError(f"Bucket '{bucket}' not found")

    monkeypatch.setattr("pyarrow.fs.resolve_s3_region", resolve)
    with pytest.raises(ValueError, match="no bucket or container 'b': it has to be created first"):
        bucket_urls.read_url("s3://k:s@b/a")


def test_the_environment_can_name_the_endpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    """A specific variable overrides the general one, and the URL overrides both."""

    def endpoint(url: str) -> str:
        settings = bucket_urls.read_url(url).settings
        return str(settings.get("aws_endpoint_url_s3", settings.get("base_url")))

    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    assert endpoint("s3://k:s@b/a") == "http://127.0.0.1:1"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:2")
    assert endpoint("s3://k:s@b/a") == "http://127.0.0.1:2"
    assert endpoint("s3://k:s@b/a?endpoint_override=127.0.0.1:3") == "https://127.0.0.1:3"
    monkeypatch.setenv("CLOUD_STORAGE_EMULATOR_ENDPOINT", "http://127.0.0.1:4")
    assert endpoint("gs://anonymous@b/a") == "http://127.0.0.1:4"


def test_a_folder_can_have_the_authorities_certificates(tmp_path: Path) -> None:
    """The folder has OpenSSL's form. A single file works as well."""
    for name in ("file.pem", "0a1b2c3d.0", "0a1b2c3d.1", "other.key"):
        (tmp_path / name).write_text(name)
    place = bucket_urls.read_url(
        f"s3://k:s@b/a?region=x&tls_ca_dir_path={tmp_path}&tls_ca_file_path={tmp_path}/file.pem"
    )
    assert place.http["root_certificate"].split() == [b"file.pem", b"0a1b2c3d.0", b"0a1b2c3d.1"]


GOOGLE_FILE = {
    "type": "external_account",
    "audience": "//iam.googleapis.com/projects/1/locations/global"
    "/workloadIdentityPools/pool/providers/provider",
    "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
    "token_url": "http://127.0.0.1:1/token",
    "credential_source": {"file": "/nowhere"},
}


@pytest.mark.parametrize("place", ["named", ".config/gcloud/application_default_credentials.json"])
def test_google_credentials_may_be_federated(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, place: str
) -> None:
    """Workload identity federation is read from a file.

    The test looks at the settings and opens no client.
    """
    file = tmp_path / place
    file.parent.mkdir(parents=True, exist_ok=True)
    if place == "named":
        monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(file))
        with pytest.raises(OSError, match="named"):
            bucket_urls.read_url("gs://b/a")
    file.write_text(json.dumps(GOOGLE_FILE))
    credentials = bucket_urls.read_url("gs://b/a").settings["credential_provider"].credentials
    assert credentials.info["audience"] == GOOGLE_FILE["audience"]
    assert credentials.scopes == ["https://www.googleapis.com/auth/cloud-platform"]
    assert bucket_urls.read_url("gs://anonymous@b/a").settings["skip_signature"]
    for content in ("", "[]", "{}", '{"type": "other"}', '{"type": "external_account"}'):
        file.write_text(content)
        with pytest.raises(ValueError, match="has no Google credentials"):
            bucket_urls.read_url("gs://b/a")
    file.write_text('{"type": "service_account"}')  # the client reads this kind itself
    assert bucket_urls.read_url("gs://b/a").settings == {}


def test_a_google_key_in_the_wrong_variable_is_not_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", '{"private_key": "hunter2"}')
    with pytest.raises(ValueError, match="GOOGLE_SERVICE_ACCOUNT_KEY") as raised:
        bucket_urls.read_url("gs://b/a")
    assert "hunter2" not in str(raised.value)


def test_a_login_with_azures_command_line_is_used(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The URL or the environment may name other credentials.

    The test looks at the settings and opens no client.
    """

    def uses_login(options: str = "") -> bool:
        return "use_azure_cli" in bucket_urls.read_url(f"abfs://acc@c/a{options}").settings

    (tmp_path / "az").write_text("")
    (tmp_path / "az").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    profile = tmp_path / ".azure" / "azureProfile.json"
    profile.parent.mkdir()
    assert not uses_login()
    assert uses_login("?credential_kind=cli")
    profile.write_text('{"subscriptions": []}', "utf-8-sig")  # the state after a logout
    assert not uses_login()
    profile.write_text('{"subscriptions": [{"id": "1"}]}', "utf-8-sig")
    assert uses_login()
    assert not uses_login("?credential_kind=environment")
    assert not uses_login("?client_id=identity")
    monkeypatch.setenv("AZURE_CONFIG_DIR", str(tmp_path / "other"))
    assert not uses_login()
    profile.parent.rename(tmp_path / "other")
    assert uses_login()
    monkeypatch.setenv("PATH", "")
    assert not uses_login()


def test_azure_credentials_in_the_environment_override_a_login(
    server: BucketServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The settings have both, and the client uses the key."""
    monkeypatch.setattr(bucket_urls, "azure_login", lambda: {"use_azure_cli": True})
    monkeypatch.setenv("PATH", str(tmp_path))  # there is no `az`
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "a2V5")
    open_target(server.url("abfs").replace(":a2V5@", "@")).size("a")
    assert server.requests[-1].headers["authorization"].startswith("SharedKey account:")


@pytest.mark.ci
def test_azure_credentials_may_be_a_certificate(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The environment names its file. The test looks at the settings and opens no client."""
    file = tmp_path / "certificate.pem"
    monkeypatch.setenv("AZURE_TENANT_ID", "tenant")
    monkeypatch.setenv("AZURE_CLIENT_ID", "application")
    monkeypatch.setenv("AZURE_CLIENT_CERTIFICATE_PATH", str(file))
    with pytest.raises(OSError, match=r"certificate\.pem"):
        bucket_urls.read_url("abfs://acc@c/a")
    file.write_text("nothing")
    with pytest.raises(ValueError, match="certificate"):
        bucket_urls.read_url("abfs://acc@c/a")
    file.write_bytes(certificate())
    for options in ("", "?credential_kind=environment"):
        assert "credential_provider" in bucket_urls.read_url(f"abfs://acc@c/a{options}").settings
    assert "credential_provider" not in bucket_urls.read_url("abfs://acc:a2V5@c/a").settings
    monkeypatch.setenv("AZURE_CLIENT_SECRET", "secret")  # the client uses the secret instead
    assert "credential_provider" not in bucket_urls.read_url("abfs://acc@c/a").settings


def certificate() -> bytes:
    """Return a self-signed certificate with its key."""
    key = rsa.generate_private_key(65537, 2048)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "application")])
    day = datetime(2026, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, day, day + timedelta(days=1))
    pem = serialization.Encoding.PEM
    return builder.sign(key, hashes.SHA256()).public_bytes(pem) + key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def test_contents_are_signed_unless_tls_protects_them(monkeypatch):
    url = "s3://key:secret@b/a?region=here&endpoint_override=127.0.0.1:1"
    assert bucket_urls.read_url(url).settings["unsigned_payload"]
    assert "unsigned_payload" not in bucket_urls.read_url(f"{url}&scheme=http").settings
    monkeypatch.setenv("AWS_UNSIGNED_PAYLOAD", "false")  # the client reads it
    assert "unsigned_payload" not in bucket_urls.read_url(url).settings
