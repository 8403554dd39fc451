"""A real server with `backup_wait` loses its disk, with MinIO and Azurite as its bucket."""

import contextlib
import shutil

import pytest
from deployed import Deployed
from libs.runtime.tests.real_buckets import Azurite, Minio

from tallymark import AggType, Event, MetricSchema
from tallymark_protocol.periods.boundaries import ALL_TIME

pytestmark = pytest.mark.long


@contextlib.contextmanager
def locked_minio():
    """Yield the variables for a bucket with Object Lock, and a key for one folder of it."""
    with Minio.running() as minio:
        bucket = minio.new_bucket(is_locked=True)
        yield {"TALLYMARK_BACKUP_URL": minio.url(bucket, user=""), **minio.folder_key(bucket)}


@contextlib.contextmanager
def azurite():
    with Azurite.running() as server:
        yield {"TALLYMARK_BACKUP_URL": server.url(server.new_bucket())}


@pytest.mark.parametrize("service", [locked_minio, azurite])
async def test_a_dead_disk_loses_nothing(tmp_path, monkeypatch, service):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    host = Deployed(tmp_path, "")
    host.set(cluster_secret="the secret of this test's cluster", backup_wait="true")
    with service() as variables, contextlib.ExitStack() as stack:
        stack.callback(host.kill)
        host.environment |= variables
        await host.start()
        async with host.client() as client:
            await client.metrics.create(MetricSchema(code="calls", agg_type=AggType.SUM))
            for value in range(1, 21):
                await client.ingest(Event("acme", "calls", value))
        host.kill()
        shutil.rmtree(host.data)
        await host.start()
        async with host.client() as client:
            await client.ingest(Event("acme", "calls", 1_000))
            assert (await client.query("acme", "calls", ALL_TIME)).total == 1_210
        assert await host.stop() == 0
