"""A manifest with a right checksum and impossible contents is refused."""

import contextlib
import random

import msgspec
import pytest
from msgspec.structs import replace

from tallymark_node.backup import layout
from tallymark_node.backup.layout import Backup, BackupObject, LackingFile, LogPart, PartitionBackup
from tallymark_node.backup.new_cluster import NewCluster
from tallymark_node.backup.store_restore import StoreRestorer
from tallymark_protocol.errors import RemoteProtocolError
from tallymark_runtime.cluster.records import Cluster
from tallymark_runtime.disk import MemoryDisk
from tallymark_runtime.object_stores.targets import MemoryTarget

CLUSTER = Cluster(cluster_id="0" * 32, partition_count=1, dedup_window_ns=1)
FILE = BackupObject("objects/archive-0000/00000000-0-file", "file", 0, 0)
NESTED = b'{"deep":' + b"[" * 100_000 + b"]" * 100_000 + b"}"


def restore(**fields):
    partition = replace(PartitionBackup(0, 0, b"", b"", (), (), ()), **fields)
    backup = layout.decode_manifest(layout.encode_manifest(Backup(1, 1, 0, CLUSTER, 1, FILE, (partition,))))
    new, disk = NewCluster(CLUSTER, "node", random.Random(0)), MemoryDisk()
    restorer = StoreRestorer(MemoryTarget(), backup, new.copy_ids, skips_damaged=True, downloads_max=1)
    with contextlib.closing(new.open_log(disk, 1 << 16)) as wal:
        restorer.restore(disk, wal)


@pytest.mark.parametrize("name", ["", "..", "../../outside", "/outside", "a/../../outside", "a\0"])
def test_no_name_leads_out_of_its_folder(name):
    restore(archive_files=(FILE,))
    for fields in (
        {"archive_files": (replace(FILE, name=name),)},
        {"archive_files": (replace(FILE, object=name),)},
        {"lacking": (LackingFile(name, "archive", "damaged"),)},
    ):
        with pytest.raises(RemoteProtocolError, match="manifest can't be read"):
            restore(**fields)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"partition": -1}, "each of the cluster's partitions"),
        ({"log": (LogPart(FILE.object, 2**63, 0, 0, 0, 0, 0, 0, 0),)}, "invalid start"),
        ({"archive": NESTED}, "archive manifest can't be decoded"),
        ({"lacking": (msgspec.Raw(NESTED),)}, "manifest can't be read"),
    ],
)
def test_impossible_contents_are_refused(fields, message):
    with pytest.raises(RemoteProtocolError, match=message):
        restore(**fields)
