"""The dependencies that all webhook deliveries of an instance share."""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec

from tallymark_alerts.webhooks.coordinator_records import Webhook
from tallymark_alerts.webhooks.database_size import Database
from tallymark_alerts.webhooks.delivery_counters import WebhookCounters
from tallymark_alerts.webhooks.ports import AlertReader, Sender
from tallymark_alerts.webhooks.retry_schedule import Schedule
from tallymark_runtime.cluster.backup_port import NO_BACKUP, BackupPort
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.process import open_files_max

CONNECTIONS_MAX = 8  # to an endpoint
# Of all endpoints of an instance: each is a socket, so at most a quarter of the open files.
ATTEMPTS_IN_ALL = 2_048
SAVE_INTERVAL_S = 1.0  # between two writes of an endpoint's progress, at least
SAVES_PER_S = 50  # of all endpoints of an instance, about


class Shared(msgspec.Struct, kw_only=True):
    """The dependencies and counts that all endpoints of an instance share."""

    coordinator: Coordinator
    clock: Clock
    rng: random.Random
    reader: AlertReader
    lease: LeaseKeeper  # the instance's lease, under which its owner keys live
    counters: WebhookCounters
    schedule: Schedule
    make_sender: Callable[[Webhook], Sender]
    user_agent: str
    database: Database  # knows how full the coordinator's database is
    backup: BackupPort = NO_BACKUP
    webhooks: int = 0  # the number of webhooks in the cluster; bounds depend on it
    owned: int = 0  # the number of endpoints that this instance delivers for
    attempts_max: int = msgspec.field(default_factory=lambda: min(ATTEMPTS_IN_ALL, open_files_max() // 4))

    @property
    def may_deliver(self) -> bool:
        """Whether this instance may deliver, because no other instance or server can own its webhooks."""
        return self.lease.is_valid and self.backup.may_send

    @property
    def connections(self) -> int:
        """The number of attempts that an endpoint may have at one time."""
        return max(1, min(CONNECTIONS_MAX, self.attempts_max // max(self.owned, 1)))

    @property
    def save_interval_s(self) -> float:
        """How long an endpoint waits between two writes of its progress."""
        return max(SAVE_INTERVAL_S, self.owned / SAVES_PER_S)
