"""`tallymark check data`: verifies a stopped server's files, recounts its totals, and repairs damage."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from tallymark_node import output
from tallymark_node.cli.checking.repair import repair_folder, show_results
from tallymark_node.cli.common import STATUS_REFUSED, STATUS_USAGE, Failure, Options, with_options
from tallymark_node.cli.progress import ProgressLine
from tallymark_node.data_folder import check_formats, holds_store, store_folders
from tallymark_protocol.errors import RemoteProtocolError, UnavailableError
from tallymark_protocol.limits import DEDUP_WINDOW_NS

if TYPE_CHECKING:
    from tallymark_runtime.cluster.records import Cluster
    from tallymark_store.repair.context import Result
    from tallymark_store.verify import Report

_HALF = 0  # of the machine's memory may go to a recount
_AFTER_REPAIR = (
    "read the lines that begin with `lost`. The server starts, refuses only what they name, and serves that "
    "again if you find the files later"
)
_SHOWN_MAX = 100  # findings; all are in the JSON document


@click.command(short_help="Verify a stopped server's files and totals, or repair them.")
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
@click.option(
    "--repair",
    is_flag=True,
    help="Repair damaged files first: from the log and the archive, and from the backups in TARGET.",
)
@click.option(
    "--accept-loss",
    "accepts_loss",
    is_flag=True,
    help="With --repair: give up what can't be repaired, so that outboxes and later bills go on.",
)
@click.argument("target", required=False)
@with_options
def verify(
    options: Options,
    target: str | None,
    data_dir: Path,
    dedup_window_seconds: int | None,
    repair: bool,
    accepts_loss: bool,
) -> int | None:
    """Verify all data in a stopped server's directory, and recount its totals.

    The command verifies the checksums of the log, the checkpoints and the archive, compares the archive with
    the log, and compares all totals with a recount from raw events. Each finding names the file, position and
    partition, and advice follows the findings. Without --repair, the command changes nothing.

    With --repair, the command lists each damaged file as repaired or as lost, and then verifies the result.
    TARGET is the folder or URL of the server's backups. The replaced files are kept in store/replaced, until
    you delete them or an account is erased. The repair may need space for one partition's checkpoint in
    TMPDIR.

    After a power failure, the command may report the end of the log. Those bytes are an unfinished write,
    which the next start removes.

    The command needs enough memory for two copies of one partition's state. If the recount doesn't fit in
    memory, it spills to TMPDIR.

    Exit status: 0 if there are no findings, or all are repaired; 1 if findings remain; 2 if a store's folder
    is missing.
    """
    from tallymark_runtime.data_format import LaterFormatError
    from tallymark_runtime.disk import DiskError
    from tallymark_runtime.system.system_calls import allow_most_open_files
    from tallymark_store.verify import advice

    if not repair and (target is not None or accepts_loss):
        raise click.UsageError("a backup's folder or URL, and --accept-loss, go with --repair")
    allow_most_open_files()  # a partition may map hundreds
    results: list[Result] = []

    def repair_first(store: Path, prefix: str, cluster_id: str, window_ns: int) -> None:
        results.extend(
            repair_folder(
                store,
                prefix,
                url=target or "",
                cluster_id=cluster_id,
                dedup_window_ns=window_ns,
                accepts_loss=accepts_loss,
                progress=progress,
            )
        )

    progress = ProgressLine()
    try:
        report = verify_directory(data_dir, dedup_window_seconds, progress, repair_first if repair else None)
    except (UnavailableError, LaterFormatError, DiskError, OSError) as error:
        raise Failure(
            f"can't {'repair' if repair else 'verify'} {data_dir}: {error}", STATUS_REFUSED
        ) from error
    if repair:
        report.advice = [_AFTER_REPAIR if one == advice.REPAIR else one for one in report.advice]
    _show(report, results if repair else None, as_json=options.as_json)
    return STATUS_REFUSED if report.count else None


def verify_directory(
    data_dir: Path,
    dedup_window_seconds: int | None,
    progress: ProgressLine,
    repair: Callable[[Path, str, str, int], None] | None = None,
) -> Report:
    """Verify the coordinator's state, if it is embedded, and the stores' folders.

    `repair` is called first for each store, with its folder, that folder's path in the data directory, the
    cluster's id or "", and the dedup window.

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
        cluster, revision = _coordinator(data_dir / "coordinator", report)
        if cluster is None:
            window_ns = DEDUP_WINDOW_NS if dedup_window_seconds is None else dedup_window_seconds * 10**9
        else:
            window_ns = cluster.dedup_window_ns
        for store, disk in zip(stores, disks, strict=True):
            prefix = "" if store == data_dir else f"{store.name}/"
            if repair is not None:
                repair(store, prefix, "" if cluster is None else cluster.cluster_id, window_ns)
            with tempfile.TemporaryDirectory(prefix="tallymark-verify-") as folder:
                directory = StoreDirectory(
                    disk,
                    report,
                    cluster=cluster,
                    prefix=prefix,
                    dedup_window_ns=window_ns,
                    scratch=Scratch(
                        RealDisk(Path(folder)),
                        cell_bytes=memory_budget.cell_budget(_HALF) or 0,
                        alert_bytes=memory_budget.alert_budget(_HALF) or 0,
                    ),
                )
                directory.verify()
            if cluster is not None and revision < directory.highest_revision:
                report.add_finding(
                    "the coordinator's state is stale: the log has seen a later revision",
                    file="coordinator/coordinator.state",
                    expected=f"at least {directory.highest_revision}",
                    found=revision,
                )
                report.advise(advice.DIRECTORY)
        if report.count and not report.advice:
            report.advise(advice.OTHER)
    return report


def _coordinator(folder: Path, report: Report) -> tuple[Cluster | None, int]:
    """Return the cluster's constants and the revision from the embedded coordinator, if it has any."""
    from tallymark_runtime.cluster.records import CLUSTER, EPOCH_BASE, Cluster, EpochBase, decode_value
    from tallymark_runtime.coordinator.local import DamagedStateError, read_image
    from tallymark_store.verify import advice

    if not folder.is_dir():
        report.note("the coordinator's state is not in this directory, and was not checked")
        return None, 0
    try:
        image = read_image(folder)
        report.count_verified("coordinator states")
        items = {item.key: item for item in (() if image is None else image.items)}
        if image is not None and CLUSTER in items:
            base = decode_value(EpochBase, items[EPOCH_BASE]).base if EPOCH_BASE in items else 0
            return decode_value(Cluster, items[CLUSTER]), image.revision + base
        problem = "the coordinator's state has no cluster"
    except (DamagedStateError, RemoteProtocolError) as error:
        problem = error.message
    report.add_finding(problem, file="coordinator/coordinator.state")
    report.advise(advice.DIRECTORY)
    return None, 0


def _show(report: Report, results: list[Result] | None, *, as_json: bool) -> None:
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
            | ({} if results is None else {"repairs": msgspec.to_builtins(results)})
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
    show_results(results or [])
    if report.count:
        more = f" (the first {_SHOWN_MAX} are shown)" if report.count > _SHOWN_MAX else ""
        output.line(f"{report.count} finding{'s' if report.count != 1 else ''}{more}; what to do:")
        for sentence in report.advice:
            output.line(f"  - {sentence}")
    else:
        output.line("nothing is wrong")
