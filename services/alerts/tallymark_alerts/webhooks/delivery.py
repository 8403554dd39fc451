"""Delivers alerts to one endpoint while this instance owns its webhook: three loops around an `Outbox`.

One loop reads alerts from the webhook's position, as long as the outbox has capacity. A second attempts the
due deliveries, a few at a time. A third writes the progress (`ProgressWriter`). A slow or failing endpoint
blocks only its own loops.

For a delivery that a previous owner started, only the alert's place is known. The alert is read when the
delivery is due, concurrently with the attempts and one at a time per partition (`_find`), so an unreadable
partition blocks only its own deliveries.

The owner key is attached to a lease. No attempt starts once the lease may have expired (`Shared.lease`), and
the coordinator refuses later writes. Two instances therefore overlap for at most the duration of one attempt,
and the progress has a single writer.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque

from tallymark_alerts.webhooks import message
from tallymark_alerts.webhooks.coordinator_records import RequestCatalog, Webhook, letters_max, pending_max
from tallymark_alerts.webhooks.outbox import Delivery, Outbox
from tallymark_alerts.webhooks.progress import RETRY_FIRST_S, RETRY_MOST_S, ProgressWriter
from tallymark_alerts.webhooks.retry_schedule import SECOND, Outcome, OutcomeKind, failure
from tallymark_alerts.webhooks.shared import Shared
from tallymark_protocol.definitions.recharges import Recharge
from tallymark_protocol.errors import TallymarkError
from tallymark_protocol.messages import AlertRecord, AlertsBatch
from tallymark_protocol.periods.zones import TIME_END_NS
from tallymark_runtime.system.clock import machine_clock
from tallymark_runtime.system.loops import poll_until
from tallymark_runtime.system.stop_deadline import within_deadline
from tallymark_runtime.system.tasks import stop_tasks, wait_event

_log = logging.getLogger(__name__)

READ_MAX = 64  # alerts read at a time
READ_WAIT_S = 20.0  # how long a read may wait for alerts
_POLL_S = 0.2  # between two checks whether the lease has been renewed
_UNREADABLE_S = 5.0  # pause after a failed read of an alert
_BACKUP_WAIT_S = 5.0  # for which a recharge waits for the bucket, and so takes the place of other messages
_RECHARGE_RETRY_NS = 10 * SECOND  # after the leader or the bucket has held a recharge up
_EMPTY_S = 0.05  # pause after a read without alerts, because the source may end waits early


class Endpoint:
    """Delivers for one webhook. Run `run` in a task; end it with `finish` or by cancelling it.

    Args:
        webhook_id: the webhook's id.
        webhook: its URL, secret and filter.
        owner_revision: the create revision of this instance's owner key.
        shared: the things that all endpoints share.
        requests: callers' requests to the owners of webhooks.
    """

    def __init__(
        self,
        webhook_id: str,
        webhook: Webhook,
        owner_revision: int,
        shared: Shared,
        requests: RequestCatalog,
    ) -> None:
        self.webhook_id = webhook_id
        self.owner_revision = owner_revision
        self.outbox: Outbox | None = None  # None until its progress has been read
        self._webhook = webhook
        self._shared = shared
        self._signer = message.Signer(webhook.secret, shared.user_agent)
        self._sender = shared.make_sender(webhook)
        self._under_way: set[asyncio.Task[None]] = set()
        # By partition: the due deliveries whose alert has not been read yet, and the task that reads them. A
        # partition has both entries or neither.
        self._unread: dict[int, deque[Delivery]] = {}
        self._finding: dict[int, asyncio.Task[None]] = {}
        self._news = asyncio.Event()  # wakes the loop that tries
        self._has_capacity = asyncio.Event()  # wakes the loop that reads
        self._dirty = asyncio.Event()  # wakes the loop that writes
        self._requested = asyncio.Event()  # wakes the same loop at once, for requests
        self._is_finishing = False
        self._has_timed_out = False  # at the last attempt
        self._progress = ProgressWriter(webhook_id, owner_revision, shared, requests)

    # ------------------------------------------------------------ from outside

    @property
    def is_paused(self) -> bool:
        """Whether nothing is tried, because the outbox is paused or there are too many dead letters."""
        return self.outbox is not None and self._is_paused(self.outbox)

    def on_request(self) -> None:
        """Look at the owner's requests, because there is a new one."""
        self._dirty.set()
        self._requested.set()

    def on_webhooks(self) -> None:
        """Apply the bounds anew, because the number of webhooks has changed."""
        self._news.set()
        self._has_capacity.set()

    async def catch_up(self, outbox: Outbox) -> int:
        """Try all deliveries that are due, including those of unread alerts.

        Return when the next retry is due. An endpoint whose last attempt has timed out isn't waited for.
        Raises TallymarkError.
        """
        shared = self._shared

        def next_ns() -> int:
            return TIME_END_NS if self._is_held(outbox) else outbox.next_ns() or TIME_END_NS

        def is_busy() -> bool:
            return bool(self._under_way or self._finding) or next_ns() <= shared.clock.now_ns()

        while True:
            capacity = 0 if self._is_held(outbox) else pending_max(shared.webhooks) - outbox.outstanding
            batch = (
                await self._next_batch(outbox, capacity, wait_s=0.0) if capacity > 0 else AlertsBatch([], {})
            )
            outbox.take(batch, shared.clock.now_ns())
            self._wake()
            if self._has_timed_out:
                return TIME_END_NS
            if not batch.alerts and not is_busy():
                return next_ns()
            await poll_until(lambda: self._has_timed_out or not is_busy())

    async def run(self) -> None:
        """Deliver until cancelled.

        Raises:
            LostError: another instance may be the owner.
            TallymarkError: the progress can't be read.
        """
        shared = self._shared
        try:
            self.outbox = Outbox(await self._progress.load(), shared.schedule, shared.clock.now_ns())
            async with asyncio.TaskGroup() as group:
                group.create_task(self._read(self.outbox))
                group.create_task(self._try(self.outbox))
                group.create_task(self._save(self.outbox))
        except BaseExceptionGroup as raised:
            found = raised.exceptions[0]
            raise found from None
        finally:
            await stop_tasks(*self._under_way, *self._finding.values())
            await self._sender.close()

    async def finish(self, wait_s: float) -> None:
        """Start no more attempts, let the running ones end, and write the progress. Cancel `run` afterwards.

        The progress is not written if the coordinator has no space for it, or if this webhook has written too
        much already.

        Raises:
            LostError: another instance may be the owner.
            TimeoutError: the progress couldn't be written in time.
        """
        self._is_finishing = True
        if self.outbox is None:
            return
        # Attempts that still run at the timeout are cancelled, and their deliveries stay pending.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_deadline(wait_s)):
                await asyncio.gather(*self._under_way, return_exceptions=True)
        if not self._progress.may_write_last:
            _log.info(
                "the last progress of the webhook %s is not written: see `write_quota`", self.webhook_id
            )
            return
        async with asyncio.timeout(wait_s):
            await self._progress.write(self.outbox)

    # ------------------------------------------------------------ reading

    async def _read(self, outbox: Outbox) -> None:
        shared = self._shared
        delay_s = RETRY_FIRST_S
        while True:
            capacity = pending_max(shared.webhooks) - outbox.outstanding
            is_held = self._progress.is_stuck or self._is_held(outbox)
            if capacity <= 0 or is_held or not shared.lease.is_valid:
                await self._wait(self._has_capacity, self._poll_s())
                continue
            try:
                batch = await self._next_batch(outbox, capacity, wait_s=READ_WAIT_S)
            except TallymarkError as error:
                _log.info("no alerts for the webhook %s: %s", self.webhook_id, error)
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 2, RETRY_MOST_S)
                continue
            delay_s = RETRY_FIRST_S
            if self._is_finishing:
                continue  # the alerts are dropped, and the position stays
            outbox.take(batch, shared.clock.now_ns())
            if outbox.is_unsaved:
                self._news.set()
                self._dirty.set()
            if not batch.alerts:
                await asyncio.sleep(_EMPTY_S)

    async def _next_batch(self, outbox: Outbox, capacity: int, *, wait_s: float) -> AlertsBatch:
        return await self._shared.reader.next_batch(
            account_ids=self._webhook.account_ids,
            metric_codes=self._webhook.metric_codes,
            since=dict(outbox.positions),
            limit=min(capacity, READ_MAX),
            wait_s=wait_s,
        )

    def _is_paused(self, outbox: Outbox) -> bool:
        return bool(outbox.paused) or outbox.letters >= letters_max(self._shared.webhooks)

    def _is_held(self, outbox: Outbox) -> bool:
        return self._is_finishing or self._is_paused(outbox)

    # ------------------------------------------------------------ trying

    async def _try(self, outbox: Outbox) -> None:
        shared = self._shared
        while True:
            now_ns = shared.clock.now_ns()
            free = self._attempts_max(outbox) - len(self._under_way)
            if free <= 0 or self._is_held(outbox) or not shared.may_deliver:
                await self._wait(self._news, self._poll_s())
                continue
            for delivery in outbox.due(now_ns, free):
                if delivery.alert is None:
                    self._find_first(outbox, delivery)
                else:
                    task = asyncio.get_running_loop().create_task(
                        self._attempt(outbox, delivery, delivery.alert)
                    )
                    self._under_way.add(task)
                    task.add_done_callback(self._ended)
            next_ns = outbox.next_ns()
            if next_ns is None or len(self._under_way) >= self._attempts_max(outbox):
                await self._wait(self._news, None)
            else:
                await self._wait(self._news, min(max(next_ns - now_ns, 0) / 1e9, 60.0))

    def _attempts_max(self, outbox: Outbox) -> int:
        """Return how many attempts may run at one time: one if the endpoint has asked for fewer messages."""
        return 1 if outbox.throttle.is_on else self._shared.connections

    def _poll_s(self) -> float | None:
        """Return the wait before the next check if no attempt was possible; None: wait to be woken."""
        return None if self._shared.may_deliver else _POLL_S

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._under_way.discard(task)
        self._wake()
        if not task.cancelled() and task.exception() is not None:
            _log.error("an attempt for the webhook %s failed", self.webhook_id, exc_info=task.exception())

    def _wake(self) -> None:
        for event in (self._news, self._has_capacity, self._dirty):
            event.set()

    async def _attempt(self, outbox: Outbox, delivery: Delivery, alert: AlertRecord) -> None:
        shared = self._shared
        began_ns, began = shared.clock.now_ns(), shared.clock.monotonic_ns()
        try:
            recharge = None
            if (
                message.posts_recharge(alert)
                and (recharge := await self._due_recharge(outbox, delivery, alert)) is None
            ):
                return
            signed_ns = machine_clock(shared.clock).now_ns()  # receivers refuse a time far from theirs
            body = message.body_of(alert, recharge)
            outcome = await self._sender.post(self._signer.headers(alert.id, signed_ns, body), body)
        except asyncio.CancelledError:
            outbox.put_back(delivery, began_ns)
            raise
        except Exception as error:
            outcome = self._defect(error)
        self._conclude(outbox, delivery, outcome, began_ns, began)

    async def _due_recharge(self, outbox: Outbox, delivery: Delivery, alert: AlertRecord) -> Recharge | None:
        """Return the recharge that an alert posts. Otherwise drop the delivery, or put it back.

        A card is charged for this message, so every attempt asks the leader. It also waits for the bucket: a
        server that is restored without the recharge would open another one for the same need.
        """
        shared = self._shared
        try:
            recharge = await shared.reader.recharge_of(alert)
        except TallymarkError as error:
            _log.info("a recharge for the webhook %s can't be read: %s", self.webhook_id, error)
        else:
            if recharge is None:
                outbox.drop(delivery)
                return None
            if await shared.backup.wait_copied(_BACKUP_WAIT_S) and shared.may_deliver:
                return recharge
        outbox.put_back(delivery, shared.clock.now_ns() + _RECHARGE_RETRY_NS)
        return None

    def _defect(self, error: Exception) -> Outcome:
        """Return the outcome of an attempt that failed by a defect here. Other deliveries go on."""
        _log.error("an attempt for the webhook %s failed", self.webhook_id, exc_info=error)
        return failure(OutcomeKind.CONNECTION, f"{type(error).__name__}: {error}")

    def _conclude(
        self, outbox: Outbox, delivery: Delivery, outcome: Outcome, began_ns: int, began: int
    ) -> None:
        shared = self._shared
        now_ns = shared.clock.now_ns()
        counters = shared.counters
        self._has_timed_out = outcome.kind is OutcomeKind.TIMEOUT
        counters.attempts[outcome.kind] += 1
        counters.attempt_ns.observe(shared.clock.monotonic_ns() - began)
        if outcome.is_delivered and delivery.alert is not None:
            counters.delivered_ns.observe(max(now_ns - delivery.alert.triggered_at_ns, 0))
        letters = outbox.letters
        outbox.finish(delivery, outcome, began_ns=began_ns, now_ns=now_ns, rng=shared.rng)
        counters.letters += outbox.letters - letters

    # ------------------------------------------------------------ alerts of deliveries that a former owner
    # began

    def _find_first(self, outbox: Outbox, delivery: Delivery) -> None:
        """Start reading a delivery's alert.

        Meanwhile the delivery counts as under way, but takes no attempt's slot.
        """
        partition = delivery.place[0]
        queue = self._unread.get(partition)
        if queue is None:
            queue = self._unread[partition] = deque()
            task = asyncio.get_running_loop().create_task(self._find(outbox, partition, queue))
            self._finding[partition] = task
            task.add_done_callback(self._ended)
        queue.append(delivery)

    async def _find(self, outbox: Outbox, partition: int, queue: deque[Delivery]) -> None:
        """Read a partition's alerts in order, until no delivery needs one or nothing may be tried."""
        try:
            while queue and not self._is_held(outbox):
                if not await self._find_next(outbox, queue):
                    await asyncio.sleep(_UNREADABLE_S)
        finally:
            for delivery in queue:
                outbox.put_back(delivery, delivery.next_ns)
            del self._unread[partition], self._finding[partition]

    async def _find_next(self, outbox: Outbox, queue: deque[Delivery]) -> bool:
        """Read one alert, and return whether that worked. A failed read is not a failed attempt."""
        shared, delivery = self._shared, queue[0]
        began_ns, began = shared.clock.now_ns(), shared.clock.monotonic_ns()
        try:
            delivery.alert = await shared.reader.alert(*delivery.place)
            outcome = failure(OutcomeKind.MISSING, "the alert is not in its store any more")
        except TallymarkError as error:
            _log.info("an alert for the webhook %s can't be read: %s", self.webhook_id, error)
            queue.rotate(-1)  # in case only this alert is unreadable, read the others first
            return False
        except Exception as error:
            outcome = self._defect(error)
        queue.popleft()
        if delivery.alert is not None or self._is_held(outbox):
            outbox.put_back(delivery, delivery.next_ns)
        else:
            self._conclude(outbox, delivery, outcome, began_ns, began)
        self._wake()
        return True

    # ------------------------------------------------------------ writing

    async def _save(self, outbox: Outbox) -> None:
        writer = self._progress
        while True:
            self._requested.clear()
            if await writer.grant(outbox):
                self._news.set()
                self._has_capacity.set()
            if not outbox.is_unsaved and not writer.asked():
                self._dirty.clear()
                await self._dirty.wait()
                continue
            wait_s = writer.wait_s()
            if wait_s > 0:
                await self._wait(self._requested, wait_s)
            else:
                await writer.write(outbox)
                self._has_capacity.set()

    # ------------------------------------------------------------ waiting

    @staticmethod
    async def _wait(event: asyncio.Event, timeout_s: float | None) -> None:
        try:
            await wait_event(event, timeout_s)
        finally:
            event.clear()
