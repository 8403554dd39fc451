"""Webhook ownership: an instance claims, releases and takes over webhooks by keys attached to its lease.

An instance has a lease, with one key that shows that it is alive and an owner key for each of its webhooks.
When the instance dies or can't renew the lease, the keys are deleted, and its webhooks are **free** for other
instances. The instance with the fewest webhooks claims first: an instance waits one step longer for each
instance that has fewer, checks again, and claims a few. An instance with more than its portion releases one
webhook at a time, after writing the webhook's progress, so that newer instances get their portion.

Each instance records in its key whether it is cut off from some partition's leader. If it is and another
instance isn't, it claims no webhooks, and after a while releases those that it owns. If all instances are cut
off, or the partition has no leader, webhooks keep their owners, and the alerts of the other partitions are
delivered.

The coordinator decides each claim, which requires that the webhook exists and its owner key doesn't. After
that, every progress write is conditional on that exact owner key. When the lease is lost, all deliveries stop
before the instance requests a new lease.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Coroutine, Iterable, Mapping
from typing import Any, Final

import msgspec

from tallymark_alerts.webhooks.coordinator_records import (
    WEBHOOKS,
    Instance,
    InstanceCatalog,
    Owner,
    OwnerCatalog,
    RequestCatalog,
    Webhook,
    instance_key,
    owner_key,
    webhook_key,
)
from tallymark_alerts.webhooks.delivery import Endpoint
from tallymark_alerts.webhooks.progress import LostError
from tallymark_alerts.webhooks.shared import Shared
from tallymark_protocol.errors import TallymarkError
from tallymark_runtime.cluster.catalog import RecordCatalog
from tallymark_runtime.coordinator import Compare, Delete, Get, Put, Target, absent
from tallymark_runtime.system.tasks import stop_tasks, wait_event

_log = logging.getLogger(__name__)


CLAIM_STEP_S: Final = 0.1  # the time by which an instance lets each one with fewer webhooks go first
CLAIMS_MAX: Final = 16  # webhooks claimed at a time
GIVE_UP_INTERVAL_S: Final = 0.5
FINISH_S: Final = 5.0  # how long running attempts may take when a webhook is given up, or the instance stops
# An instance gives up its webhooks if it has been cut off for so long while another one isn't. If no instance
# can reach a leader, the last one notices it no later than that after the first.
BEHIND_S: Final = 15.0
_POLL_S: Final = 2.0  # between two checks of the reached leaders
_RETRY_S: Final = 0.5
_RESTART_FIRST_S: Final = 1.0  # pause after deliveries have failed
_RESTART_MOST_S: Final = 60.0


def rank(instance: str, held: Mapping[str, int], instances: set[str]) -> int:
    """Return how many instances have fewer webhooks than this one, and so claim before it."""
    mine = held.get(instance, 0)
    return sum(held.get(other, 0) < mine for other in instances if other != instance)


def surplus(instance: str, held: Mapping[str, int], instances: set[str], webhooks: int) -> int:
    """Return how many webhooks an instance has beyond its part."""
    count = len(instances | {instance})
    return max(0, held.get(instance, 0) - -(-webhooks // count))


def _weight(instance: str, name: str) -> bytes:
    return hashlib.blake2b(f"{instance}/{name}".encode(), digest_size=8).digest()


async def _all[T](steps: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run coroutines side by side and wait for all; then raise the first failure.

    A coroutine that went on would interfere with the next round's coroutine for the same webhook.
    """
    results = await asyncio.gather(*steps, return_exceptions=True)
    done: list[T] = []
    for result in results:
        if isinstance(result, BaseException):
            raise result
        done.append(result)
    return done


class Owners:
    """Owns webhooks and runs their endpoints. Call `start` first and `close` at the end.

    Attributes:
        endpoints: this instance's endpoints, by webhook.
    """

    def __init__(self, node_id: str, shared: Shared) -> None:
        coordinator = shared.coordinator
        self.endpoints: dict[str, Endpoint] = {}
        self._changed = asyncio.Event()
        self.webhooks = RecordCatalog(coordinator, WEBHOOKS, Webhook, self._changed.set)
        self.owners = OwnerCatalog(coordinator, self._changed.set)
        self._instances = InstanceCatalog(coordinator, self._changed.set)
        self._requests = RequestCatalog(coordinator, self._on_request)
        self._node_id = node_id
        self._life = f"{node_id}.{shared.rng.getrandbits(64):016x}"  # a unique name of this process life
        self._instance = self._life  # the name under this lease: see `_run`
        self._coordinator = coordinator
        self._shared = shared
        self._keeper = shared.lease
        self._is_cut_off = False  # as last written under this instance's key
        # Monotonic; None while no other instance reaches more leaders.
        self._behind_since_ns: int | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}  # the endpoints' tasks, by webhook
        self._main: asyncio.Task[None] | None = None
        self._is_closing = False

    @property
    def has_lease(self) -> bool:
        """Whether this instance may own webhooks now."""
        return self._keeper.is_valid

    @property
    def is_behind(self) -> bool:
        """Whether this instance has long been cut off from leaders while another instance hasn't."""
        since_ns = self._behind_since_ns
        return since_ns is not None and self._shared.clock.monotonic_ns() - since_ns >= BEHIND_S * 1e9

    def falls_here(self, name: str) -> bool:
        """Return whether this instance does some work that two instances may briefly do without harm.

        Of the instances that may own webhooks, a hash chooses one, so nothing is claimed.
        """
        able = self._instances.able()
        return self.has_lease and self._instance == max(able, key=lambda one: _weight(one, name), default="")

    def current_endpoints(self) -> list[Endpoint]:
        """Return this instance's endpoints, without those that are about to be stopped."""
        return [
            one
            for one in self.endpoints.values()
            if one.owner_revision == self.owners.revision_of(one.webhook_id, self._instance)
        ]

    async def start(self) -> None:
        """Learn the webhooks, and begin to own some."""
        for catalog in (self.webhooks, self.owners, self._instances, self._requests):
            await catalog.start()
        self._main = asyncio.get_running_loop().create_task(self._run())

    async def close(self) -> None:
        """Write the progress of all own webhooks, and leave them to other instances."""
        self._is_closing = True
        self._changed.set()
        if self._main is not None:
            await asyncio.gather(self._main, return_exceptions=True)
        for catalog in (self.webhooks, self.owners, self._instances, self._requests):
            await catalog.close()

    def _on_request(self, webhook_id: str) -> None:
        endpoint = self.endpoints.get(webhook_id)
        if endpoint is not None:
            endpoint.on_request()

    # ------------------------------------------------------------ the lease

    async def _run(self) -> None:
        lives = 0
        while not self._is_closing:
            lives += 1
            # The keys of a lost lease may exist for a while. Under a new name they count as another
            # instance's.
            self._instance = f"{self._life}.{lives}"
            try:
                await self._keeper.grant()
                await self._announce()
                await self._own()
            except TallymarkError as error:
                _log.warning("no lease for delivering to webhooks: %s", error)
                await self._pause()
            except Exception:
                _log.exception("managing the ownership of webhooks failed")
                await self._pause()

    async def _pause(self) -> None:
        self._changed.clear()
        if not self._is_closing:
            await wait_event(self._changed, _RETRY_S)

    async def _own(self) -> None:
        """Own webhooks until the lease is lost or this instance stops, and stop all endpoints at the end."""
        lease = self._keeper.lease
        keeping = asyncio.get_running_loop().create_task(self._keeper.keep())
        keeping.add_done_callback(lambda _: self._changed.set())
        try:
            await self._manage(lease, keeping)
            if self._is_closing and not keeping.done():
                await self._finish_all()
        finally:
            # Without own webhooks a lost lease interrupts nothing, as after a laptop's sleep.
            level = logging.WARNING if self._tasks else logging.INFO
            await self._stop_all()
            if keeping.done() and not keeping.cancelled() and keeping.exception() is None:
                _log.log(level, "the lease for delivering to webhooks is lost: %s", keeping.result())
            await stop_tasks(keeping)
            await self._revoke(lease)

    async def _announce(self) -> int:
        """Write this instance's key, with whether it is cut off. Return the revision of the write."""
        cut_off = self._shared.reader.cut_off()
        value = msgspec.msgpack.encode(Instance(self._node_id, bool(cut_off)))
        revision = await self._coordinator.put(instance_key(self._instance), value, lease=self._keeper.lease)
        if cut_off and not self._is_cut_off:
            _log.warning(
                "the leader of partition %d can't be reached: webhooks are left to instances that reach all "
                "leaders, if "
                "there are any",
                cut_off[0],
            )
        self._is_cut_off = bool(cut_off)
        return revision

    async def _revoke(self, lease: int) -> None:
        try:
            await self._coordinator.lease_revoke(lease)
        except TallymarkError as error:
            _log.info("the lease for delivering to webhooks is left to expire: %s", error)

    # ------------------------------------------------------------ the distribution of webhooks

    async def _manage(self, lease: int, keeping: asyncio.Task[str]) -> None:
        """Claim and give up webhooks for as long as the lease is kept."""
        while not keeping.done() and not self._is_closing:
            self._changed.clear()
            await self._match_tasks()
            webhooks = sorted(self.webhooks.records)
            if self._shared.webhooks != len(webhooks):
                self._shared.webhooks = len(webhooks)
                for endpoint in self.endpoints.values():
                    endpoint.on_webhooks()
            try:
                await self._compare()
                free = [one for one in webhooks if one not in self._tasks and self.owners.is_free(one)]
                held, instances = self.owners.held(), self._instances.able()
                if free and self._behind_since_ns is None:
                    before = rank(self._instance, held, instances)
                    if before:
                        await asyncio.sleep(before * CLAIM_STEP_S * (1 + self._shared.rng.random()))
                        free = [one for one in free if self.owners.is_free(one)]
                    # Claim only a random part of the free webhooks, because other instances claim at the same
                    # time.
                    count = min(-(-len(free) // len(instances | {self._instance})), CLAIMS_MAX)
                    await self._claim(lease, self._shared.rng.sample(free, count))
                elif self._surplus():
                    await asyncio.sleep(GIVE_UP_INTERVAL_S)
                    await self._give_up()
                else:
                    await wait_event(self._changed, _POLL_S)
            except TallymarkError as error:
                if not self._shared.backup.refusal:  # the backup logs that once
                    _log.warning("webhooks can't be claimed or released: %s", error)
                await asyncio.sleep(_RETRY_S)

    async def _compare(self) -> None:
        """Check whether this instance is cut off from leaders while another instance isn't."""
        if bool(self._shared.reader.cut_off()) != self._is_cut_off:
            await self._instances.wait_revision(await self._announce())
        if not self._is_cut_off or self._instance in self._instances.able():
            self._behind_since_ns = None
        elif self._behind_since_ns is None:
            self._behind_since_ns = self._shared.clock.monotonic_ns()

    def _surplus(self) -> int:
        """Return how many webhooks this instance should give up."""
        if self.is_behind:
            return len(self._tasks)
        held, instances = self.owners.held(), self._instances.able()
        return surplus(self._instance, held, instances, len(self.webhooks.records))

    async def _match_tasks(self) -> None:
        """Run endpoints for exactly the webhooks whose owner key is this instance's."""
        for webhook_id in sorted(self._tasks):
            endpoint = self.endpoints.get(webhook_id)
            revision = self.owners.revision_of(webhook_id, self._instance)
            is_ours = endpoint is None or revision == endpoint.owner_revision
            if not revision or not is_ours or webhook_id not in self.webhooks.records:
                await self._stop(webhook_id)
        for webhook_id, webhook in sorted(self.webhooks.records.items()):
            revision = self.owners.revision_of(webhook_id, self._instance)
            if revision and webhook_id not in self._tasks:
                self._begin(webhook_id, webhook, revision)

    async def _claim(self, lease: int, webhook_ids: list[str]) -> None:
        revisions = await _all(self._claim_one(lease, one) for one in webhook_ids)
        if any(revisions):
            # Endpoints start when their keys are seen. So a claim whose answer was lost needs no code of its
            # own.
            await self.owners.wait_revision(max(revisions))
            self._changed.set()
        elif webhook_ids:
            await self.owners.catch_up()

    async def _claim_one(self, lease: int, webhook_id: str) -> int:
        key = owner_key(webhook_id)
        owner = Owner(self._node_id, self._instance)
        result = await self._coordinator.txn(
            [absent(key), Compare(webhook_key(webhook_id), Target.CREATE_REVISION, ">", 0)],
            [Put(key, msgspec.msgpack.encode(owner), lease)],
            [Get(key)],
        )
        return result.revision if result.succeeded else 0

    async def _give_up(self) -> None:
        """Give up some webhooks, if this instance still has more than its part."""
        # Only a few at a time, because meanwhile new instances may change the size of every part.
        count = min(-(-self._surplus() // 4), CLAIMS_MAX, len(self._tasks))
        await _all(self._leave(one) for one in self._shared.rng.sample(sorted(self._tasks), count))

    async def _leave(self, webhook_id: str) -> None:
        revision = self.owners.revision_of(webhook_id, self._instance)
        endpoint = self.endpoints.get(webhook_id)
        try:
            if endpoint is not None:
                await endpoint.finish(FINISH_S)
        except TimeoutError:
            _log.warning("the progress of the webhook %s can't be written", webhook_id)
        finally:
            await self._stop(webhook_id)
        key = owner_key(webhook_id)
        result = await self._coordinator.txn(
            [Compare(key, Target.CREATE_REVISION, "=", revision)], [Delete(key)]
        )
        await self.owners.wait_revision(result.revision)

    # ------------------------------------------------------------ endpoints

    def _begin(self, webhook_id: str, webhook: Webhook, revision: int) -> None:
        # An endpoint keeps no name, which may be erased.
        webhook = msgspec.structs.replace(webhook, accounts=[])
        self._tasks[webhook_id] = asyncio.get_running_loop().create_task(
            self._deliver(webhook_id, webhook, revision)
        )
        self._shared.owned = len(self._tasks)

    async def _deliver(self, webhook_id: str, webhook: Webhook, revision: int) -> None:
        """Deliver for a webhook until cancelled. After a failure begin anew from the written progress."""
        delay_s = _RESTART_FIRST_S
        while True:
            endpoint = self.endpoints[webhook_id] = Endpoint(
                webhook_id, webhook, revision, self._shared, self._requests
            )
            try:
                await endpoint.run()
            except LostError as error:
                # If the owner key is gone, the catalog will soon see it and cancel this task.
                self._shared.counters.lost += 1
                _log.info("delivering for the webhook %s ended: %s", webhook_id, error)
            except Exception:
                _log.exception("delivering for the webhook %s failed", webhook_id)
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 2, _RESTART_MOST_S)

    async def _stop(self, webhook_id: str) -> None:
        task = self._tasks.pop(webhook_id, None)
        if task is None:  # another call has stopped it
            return
        self.endpoints.pop(webhook_id, None)
        self._shared.owned = len(self._tasks)
        await stop_tasks(task)

    async def _finish_all(self) -> None:
        """Write the progress of all endpoints as far as possible while the lease lasts."""
        results = await asyncio.gather(
            *(endpoint.finish(FINISH_S) for endpoint in self.endpoints.values()),
            return_exceptions=True,
        )
        for result in results:
            if isinstance(result, Exception):
                _log.info("a webhook's progress was not written at the end: %s", result)

    async def _stop_all(self) -> None:
        for task in self._tasks.values():  # cancel all tasks before waiting for the first
            task.cancel()
        for webhook_id in list(self._tasks):
            await self._stop(webhook_id)
