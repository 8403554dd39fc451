"""The dependencies that all webhook deliveries of an instance share."""

from __future__ import annotations

import random
from collections.abc import Callable

from tallymark_alerts.webhooks.coordinator_records import Webhook
from tallymark_alerts.webhooks.database_size import Database
from tallymark_alerts.webhooks.delivery_counters import WebhookCounters
from tallymark_alerts.webhooks.ports import AlertReader, Sender
from tallymark_alerts.webhooks.retry_schedule import Schedule
from tallymark_runtime.cluster.lease import LeaseKeeper
from tallymark_runtime.coordinator import Coordinator
from tallymark_runtime.system.clock import Clock
from tallymark_runtime.system.process import open_files_max

CONNECTIONS_MAX = 8  # to an endpoint
# Of all endpoints of an instance: each is a socket, so at most a quarter of the open files.
ATTEMPTS_IN_ALL = 2_048
SAVE_INTERVAL_S = 1.0  # between two writes of an endpoint's progress, at least
SAVES_PER_S = 50  # of all endpoints of an instance, about


class Shared:
    """The things that all endpoints of an instance share.

    Attributes:
        database: knows how full the coordinator's database is.
        webhooks: the number of webhooks in the cluster; bounds depend on it.
        owned: the number of endpoints that this instance delivers for.
        lease: the instance's lease, under which its owner keys live.
    """

    def __init__(
        self,
        *,
        coordinator: Coordinator,
        clock: Clock,
        rng: random.Random,
        reader: AlertReader,
        lease: LeaseKeeper,
        counters: WebhookCounters,
        schedule: Schedule,
        make_sender: Callable[[Webhook], Sender],
        user_agent: str,
    ) -> None:
        self.coordinator = coordinator
        self.clock = clock
        self.rng = rng
        self.reader = reader
        self.lease = lease
        self.counters = counters
        self.schedule = schedule
        self.make_sender = make_sender
        self.user_agent = user_agent
        self.database = Database(coordinator, clock)
        self.webhooks = 0
        self.owned = 0
        self._attempts_max = min(ATTEMPTS_IN_ALL, open_files_max() // 4)

    @property
    def connections(self) -> int:
        """The number of attempts that an endpoint may have at one time."""
        return max(1, min(CONNECTIONS_MAX, self._attempts_max // max(self.owned, 1)))

    @property
    def save_interval_s(self) -> float:
        """How long an endpoint waits between two writes of its progress."""
        return max(SAVE_INTERVAL_S, self.owned / SAVES_PER_S)
