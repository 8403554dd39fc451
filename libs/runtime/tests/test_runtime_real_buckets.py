"""What buckets may need beyond the contract in `test_runtime_objects`, checked against MinIO and Azurite."""

import os

import pytest
from real_buckets import DOMAIN, KEY, SECRET

from tallymark_runtime.object_stores import bucket_requests, bucket_urls, buckets
from tallymark_runtime.object_stores.targets import ColdStorageError, write_object
from tallymark_runtime.object_stores.urls import open_conditional_target

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("without_credentials")]

PART_BYTES = 5 * 1024 * 1024  # S3 takes no smaller parts
LARGE = os.urandom(PART_BYTES + 1)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(buckets, "PART_BYTES", PART_BYTES)


def use(target):
    """Make each kind of request."""
    assert target.size("one") is None
    with pytest.raises(FileNotFoundError):
        list(target.read("one"))
    for data in (LARGE, b"small"):
        write_object(target, "a/one", data)
        assert b"".join(target.read("a/one")) == data
    assert (target.add_exclusively("a/two", b"2"), target.add_exclusively("a/two", b"3")) == (True, False)
    assert target.readable_names("a") == ["one", "two"]
    target.delete_all("a", ["one", "two"])
    assert (target.names("a"), target.size("a/two")) == ([], None)


@pytest.mark.parametrize("checksum", ["", "SHA256"])
def test_object_lock_keeps_what_is_replaced_or_deleted_as_versions(minio, checksum):
    """Unlike Amazon, MinIO doesn't ask for checksums, but it checks those that it gets."""
    bucket = minio.new_bucket(is_locked=True)
    target = open_conditional_target(minio.url(bucket))
    if checksum:
        requests = target._requests
        assert requests.adapt(requests.clients, bucket_requests.RequestError("status code: 400, Content-MD5"))
    use(target)
    assert target.add_exclusively("a/two", b"4")
    versions = minio.s3.list_object_versions(Bucket=bucket, Prefix="folder/a/one")["Versions"]
    assert [one["Size"] for one in versions] == [len(b"small"), len(LARGE)]
    head = minio.s3.head_object(Bucket=bucket, Key="folder/a/two", ChecksumMode="ENABLED")
    assert (head["ObjectLockMode"], "ChecksumSHA256" in head) == ("COMPLIANCE", bool(checksum))


def test_a_key_for_one_folder_is_enough_and_sees_no_other_as_empty(minio, monkeypatch):
    bucket = minio.new_bucket()
    for name, value in minio.folder_key(bucket).items():
        monkeypatch.setenv(name, value)
    use(open_conditional_target(minio.url(bucket, user="")))
    other = open_conditional_target(minio.url(bucket, "other", user=""))
    for request in (other.size, other.names, other.folders, lambda name: list(other.read(name))):
        with pytest.raises(bucket_requests.RequestError, match="AccessDenied"):
            request("a")


def test_a_virtual_host_names_the_bucket(minio, monkeypatch):
    """MinIO is its own proxy here, so that no name is looked up."""
    clients = bucket_urls._clients

    def through_proxy(location, inside):
        return clients(location._replace(http=location.http | {"proxy_url": minio.endpoint}), inside)

    monkeypatch.setattr(bucket_urls, "_clients", through_proxy)
    bucket = minio.new_bucket()
    url = minio.url(bucket).replace("127.0.0.1", DOMAIN)
    target = open_conditional_target(f"{url}&force_virtual_addressing=true")
    use(target)
    write_object(target, "b/one", b"1")
    assert minio.s3.head_object(Bucket=bucket, Key="folder/b/one")["ContentLength"] == 1


def test_a_profile_is_read_again_when_its_key_is_refused(minio, monkeypatch, tmp_path):
    def write_profile(key):
        lines = f"[default]\naws_access_key_id={key}\naws_secret_access_key={SECRET}\n"
        (tmp_path / "credentials").write_text(lines)

    monkeypatch.setattr(bucket_requests, "RENEWAL_S", 0)
    write_profile("revoked")
    target = open_conditional_target(minio.url(minio.new_bucket(), user=""))
    with pytest.raises(OSError, match="refuses the credentials"):
        target.size("one")
    write_profile(KEY)
    use(target)


@pytest.mark.parametrize("data", [b"", b"small", LARGE], ids=["empty", "small", "in parts"])
def test_a_blob_in_the_archive_tier_is_missing_until_it_is_stored_again(azurite, data):
    bucket = azurite.new_bucket()
    target = open_conditional_target(azurite.url(bucket))
    for name in ("a/cold", "a/expired", "a/warm"):
        write_object(target, name, data)
    azurite.move_to_cold_storage(bucket, "a/cold")
    azurite.move_to_cold_storage(bucket, "a/expired")
    with pytest.raises(ColdStorageError):
        list(target.read("a/cold"))
    assert (target.readable_names("a"), target.size("a/cold")) == (["warm"], len(data))
    assert not target.add_exclusively("a/cold", b"other")
    write_object(target, "a/cold", data)
    target.delete_all("a", ["expired"])
    assert target.names("a") == target.readable_names("a") == ["cold", "warm"]
    assert b"".join(target.read("a/cold")) == data
