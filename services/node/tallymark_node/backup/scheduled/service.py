"""Wires scheduled backups to the parent of several processes, or to a store of a cluster.

`prepare` comes before any store starts, and `schedule` afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from tallymark_node.backup.continuous.chain import Chain
from tallymark_node.backup.continuous.folder_mark import FolderMark
from tallymark_node.backup.continuous.service import cannot_start, lock_folder, open_target_of
from tallymark_node.backup.continuous.start import CONTACT_S, POLL_S
from tallymark_node.backup.layout import DamagedObjectError
from tallymark_node.backup.requests import REQUESTS_MAX
from tallymark_node.backup.scheduled.ownership import Ownership
from tallymark_node.backup.scheduled.scheduler import ScheduleConfig, Scheduler
from tallymark_node.config import Settings
from tallymark_node.data_folder import holds_store, store_folder
from tallymark_protocol.errors import InvalidRequestError, UnavailableError
from tallymark_runtime.cluster.records import CLUSTER, Cluster, decode_value
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.disk import RealDisk
from tallymark_runtime.system.clock import RealClock
from tallymark_runtime.system.randomness import new_random
from tallymark_runtime.system.tasks import stop_tasks
from tallymark_store.dedicated_threads import DedicatedThreads

INTERVAL_S: Final = 3_600.0  # unless `backup_interval_s` is set
INTERVAL_S_MIN: Final = 60.0


def check_settings(settings: Settings) -> None:
    """Raise InvalidRequestError for the settings that only a continuous backup can keep."""
    if settings.backup_wait:
        raise InvalidRequestError(
            "backup_wait needs a single server with one process. Several processes and clusters take "
            "scheduled backups: remove backup_wait, and keep the data on a volume"
        )
    if _interval_s(settings) < INTERVAL_S_MIN:
        raise InvalidRequestError(
            "several processes and clusters take a full backup in each interval: set backup_interval_s to at "
            f"least {INTERVAL_S_MIN:.0f}, or remove it for a backup each hour"
        )


def _interval_s(settings: Settings) -> float:
    return settings.backup_interval_s if settings.is_set("backup_interval_s") else INTERVAL_S


async def prepare(
    stack: contextlib.AsyncExitStack,
    settings: Settings,
    coordinator: Coordinator,
    secrets: Callable[[], Sequence[str]],
    report: Callable[[str], None],
) -> Scheduler | None:
    """Check that the server may start with its bucket, and return its scheduler; None without `backup_url`.

    Raises:
        TallymarkError, DiskError: why the server can't start.
    """
    if not settings.backup_url:
        return None
    threads = stack.enter_context(contextlib.closing(DedicatedThreads(2 * REQUESTS_MAX, "bucket")))
    chain, folder = Chain(open_target_of(settings), threads), store_folder(Path(settings.data_dir), 1)
    lock_folder(stack, settings)
    has_data = holds_store(folder)
    mark = FolderMark(RealDisk(folder)) if has_data else None
    ownership = Ownership(chain, mark, settings.backup_replaces, secrets)
    cluster = await _find_cluster(coordinator, report)
    # Until the claim, an empty server could restore the increments, which lack all that is served from now.
    needs_bucket = cluster is None or (mark is not None and bool(mark.numbers))
    try:
        async with asyncio.timeout(None if needs_bucket else CONTACT_S):
            if cluster is not None:
                await ownership.claim(cluster)
            # A folder with data recovers etcd's records. And another store may just have begun the cluster.
            elif not (has_data or await ownership.is_unused() or await _find_cluster(coordinator, report)):
                raise InvalidRequestError(
                    "the folder is empty, and the bucket of backup_url belongs to a server. Only a single "
                    "process restores at its start: run `tallymark cluster restore` with that URL first. For "
                    "a new, empty server, choose another backup_url"
                )
    except (OSError, DamagedObjectError) as error:
        if needs_bucket:
            raise cannot_start(settings, error) from error
        report(f"warning: starting without the bucket of backup_url: {str(error) or 'it does not answer'}")
    config = ScheduleConfig(settings.node_id, _interval_s(settings), settings.backup_keep_days)
    report(f"backup_url gets a full backup every {config.interval_s:g} s, and no increments")
    return Scheduler(config, ownership, coordinator, RealClock(), new_random())


def schedule(stack: contextlib.AsyncExitStack, scheduler: Scheduler | None) -> None:
    """Run a scheduler until the stack is closed."""
    if scheduler is not None:
        stack.push_async_callback(stop_tasks, asyncio.create_task(scheduler.run()))


async def _find_cluster(coordinator: Coordinator, report: Callable[[str], None]) -> Cluster | None:
    is_reported = False
    while True:
        try:
            item = await coordinator.get(CLUSTER)
        except UnavailableError as error:
            if not error.retriable:
                raise
            if not is_reported:
                report(f"waiting for the coordinator: {error.message}")
            is_reported = True
            await asyncio.sleep(POLL_S)
        else:
            return None if item is None else decode_value(Cluster, item)
