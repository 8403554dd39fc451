"""`tallymark check data`: verifies a stopped server's files and recounts its totals."""

from __future__ import annotations

import contextlib
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from tallymark_node import output
from tallymark_node.cli.common import STATUS_REFUSED, STATUS_USAGE, Failure, Options, with_options
from tallymark_node.cli.progress import ProgressLine
from tallymark_node.data_folder import check_formats, holds_store, store_folders
from tallymark_protocol.errors import RemoteProtocolError, UnavailableError
from tallymark_protocol.limits import DEDUP_WINDOW_NS

if TYPE_CHECKING:
    from tallymark_runtime.cluster.records import Cluster
    from tallymark_store.verify import Report

_HALF = 0  # of the machine's memory may go to a recount
_SHOWN_MAX = 100  # findings; all are in the JSON document


@click.command(short_help="Verify a stopped server's files and recount its totals.")
@click.option(
    "--data-dir",
    default="tallymark-data",
    show_default=True,
    envvar="TALLYMARK_DATA_DIR",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Data directory to verify.",
)
@click.option(
    "--dedup-window-seconds",
    type=click.IntRange(min=0),
    metavar="N",
    help="How long the cluster remembers event ids; needed only if the coordinator isn't in this directory. "
    "[default: 35 days]",
)
@with_options
def verify(options: Options, data_dir: Path, dedup_window_seconds: int | None) -> int | None:
    """Verify all data in a stopped server's directory, and recount its totals.

    The command verifies the checksums of the log, the checkpoints and the archive, compares the archive with
    the log, and compares all totals with a recount from raw events. It changes nothing. Each finding names
    the file, position and partition, and advice follows the findings.

    After a power failure, the command may report the end of the log. Those bytes are an unfinished write,
    which the next start removes.

    The command needs enough memory for two copies of one partition's state. If the recount doesn't fit in
    memory, it spills to TMPDIR.

    Exit status: 0 if there are no findings; 1 if there are findings; 2 if a store's folder is missing.
    """
    from tallymark_runtime.data_format import LaterFormatError
    from tallymark_runtime.disk import DiskError
    from tallymark_runtime.system.system_calls import allow_most_open_files

    allow_most_open_files()  # a partition may map hundreds
    try:
        report = verify_directory(data_dir, dedup_window_seconds, ProgressLine())
    except (UnavailableError, LaterFormatError, DiskError, OSError) as error:
        raise Failure(f"can't verify {data_dir}: {error}", STATUS_REFUSED) from error
    _show(report, as_json=options.as_json)
    return STATUS_REFUSED if report.count else None


def verify_directory(data_dir: Path, dedup_window_seconds: int | None, progress: ProgressLine) -> Report:
    """Verify the coordinator's state, if it is embedded, and the stores' folders.

    Raises:
        Failure: the folder is not a store's data directory.
        UnavailableError: a server has the folder open.
        LaterFormatError: a later release has used the folder.
        DiskError, OSError: the folder can't be read.
    """
    from tallymark_runtime.disk import DiskError, RealDisk
    from tallymark_runtime.disk.read_only import ReadOnlyDisk
    from tallymark_store import memory_budget
    from tallymark_store.verify import Report, Scratch, StoreDirectory, advice

    stores = store_folders(data_dir)
    if not stores[0].is_dir() and len(stores) == 1:
        stores = [data_dir]
    check_formats(stores)
    for store in stores:
        if not holds_store(store):
            raise Failure(
                f"{data_dir if len(stores) == 1 else store} is not a store's data directory", STATUS_USAGE
            )
    with contextlib.ExitStack() as stack:
        stack.callback(progress.end)
        disks = [ReadOnlyDisk(store) for store in stores]
        for disk in disks:
            try:
                disk.lock("LOCK")
            except DiskError as error:
                raise UnavailableError(
                    "a running server uses this directory; stop the server first", retriable=False
                ) from error
            stack.callback(disk.unlock)
        report = Report(progress)
        cluster = _coordinator(data_dir / "coordinator", report)
        if cluster is None:
            window_ns = DEDUP_WINDOW_NS if dedup_window_seconds is None else dedup_window_seconds * 10**9
        else:
            window_ns = cluster.dedup_window_ns
        for store, disk in zip(stores, disks, strict=True):
            with tempfile.TemporaryDirectory(prefix="tallymark-verify-") as folder:
                directory = StoreDirectory(
                    disk,
                    report,
                    cluster=cluster,
                    prefix="" if store == data_dir else f"{store.name}/",
                    dedup_window_ns=window_ns,
                    scratch=Scratch(
                        RealDisk(Path(folder)),
                        cell_bytes=memory_budget.cell_budget(_HALF) or 0,
                        alert_bytes=memory_budget.alert_budget(_HALF) or 0,
                    ),
                )
                directory.verify()
        if report.count and not report.advice:
            report.advise(advice.OTHER)
    return report


def _coordinator(folder: Path, report: Report) -> Cluster | None:
    """Return the cluster's constants from the embedded coordinator's state; None if there is none."""
    from tallymark_runtime.cluster.records import CLUSTER, Cluster, decode_value
    from tallymark_runtime.coordinator.local import DamagedStateError, read_image
    from tallymark_store.verify import advice

    if not folder.is_dir():
        report.note("the coordinator's state is not in this directory, and was not checked")
        return None
    try:
        image = read_image(folder)
        report.count_verified("coordinator states")
        for item in () if image is None else image.items:
            if item.key == CLUSTER:
                return decode_value(Cluster, item)
        problem = "the coordinator's state has no cluster"
    except (DamagedStateError, RemoteProtocolError) as error:
        problem = error.message
    report.add_finding(problem, file="coordinator/coordinator.state")
    report.advise(advice.DIRECTORY)
    return None


def _show(report: Report, *, as_json: bool) -> None:

    if as_json:
        output.document(
            {
                "ok": report.count == 0,
                "findings": msgspec.to_builtins(report.findings),
                "finding_count": report.count,
                "advice": report.advice,
                "notes": report.notes,
                "looked_at": report.counted,
            }
        )
        return
    for note in report.notes:
        output.line(f"note: {note}")
    for finding in report.findings[:_SHOWN_MAX]:
        where = finding.file + (f" at byte {finding.position}" if finding.position >= 0 else "")
        where += f"{', ' if where else ''}partition {finding.partition}" if finding.partition >= 0 else ""
        output.line(f"{where}: {finding.sentence}" if where else finding.sentence)
        if finding.expected or finding.found:
            output.line(f"    expected {finding.expected or 'nothing'}")
            output.line(f"    found    {finding.found or 'nothing'}")
    looked = ", ".join(f"{count:,} {what}" for what, count in report.counted.items())
    output.line(f"checked: {looked}")
    if report.count:
        more = f" (the first {_SHOWN_MAX} are shown)" if report.count > _SHOWN_MAX else ""
        output.line(f"{report.count} finding{'s' if report.count != 1 else ''}{more}; what to do:")
        for sentence in report.advice:
            output.line(f"  - {sentence}")
    else:
        output.line("nothing is wrong")
