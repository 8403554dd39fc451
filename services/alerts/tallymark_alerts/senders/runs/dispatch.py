"""Sends reports as fast as the endpoint accepts them, and skips accounts with refused or failed reports."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Final, NamedTuple

from tallymark_alerts.senders.ports import Answer, Outlet, Report, Verdict
from tallymark_alerts.senders.report_log import PlannedReport
from tallymark_alerts.senders.runs.pace import Pace
from tallymark_alerts.senders.tally import Tally
from tallymark_protocol.limits import SENDER_RESEND_NS
from tallymark_runtime.cluster.backup_port import BackupPort
from tallymark_runtime.system.clock import Clock, TestClock
from tallymark_runtime.system.tasks import Interruptions, wait_event

ATTEMPTS_MAX: Final = 5  # at a report in one run
PATIENCE_NS: Final = 60 * 10**9  # a run ends rather than wait longer
_TEST_PATIENCE_NS: Final = 10**9 // 2  # a test clock skips longer waits
HOLD_NS: Final = 3_600 * 10**9  # for which a refused account isn't tried
# For which an account isn't tried whose reports alone fail, by its failures in a row. One lost answer looks
# the same at first.
FAILING_NS: Final = tuple(seconds * 10**9 for seconds in (1, 5, 30, 120, 600))
SUSPECTS_MAX: Final = 2  # accounts that are left after failures, to see whether others get through
# Before a further attempt for a customer whom another call concerns; doubled with each one.
BUSY_NS: Final = 100 * 10**6
_JITTER: Final = 0.2
# The longest wait for the bucket to get a report's plan. After that, the plan is withdrawn.
BACKUP_WAIT_S: Final = 60.0
BACKUP_NOTED_S: Final = 5.0  # a sender's status mentions the backup once it is this far behind
_BACKUP_NOTE: Final = "reports wait for the backup, which is behind: see `tallymark status`"


class Suspension(NamedTuple):
    """An account that the endpoint refuses, or fails with."""

    # The customer that the report named: another customer ends the suspension; None: no customer does.
    customer: str | None
    until_ns: int
    cause: str
    is_refused: bool = True  # False: the endpoint fails with the account


class Dispatch:
    """Sends the reports of one sender.

    Args:
        identify: returns the identifier of a report.
        outlet: the connection to the endpoint.
        clock: the time.
        rng: for jitter.
        backup: the server's continuous backup.

    Attributes:
        pace: how fast the sender may go.
        stopped: why the endpoint refuses all reports; "" while it doesn't.
        is_halted: whether the present run sends nothing more.
        waiting: the number of accounts that the run has yet to report.
        reports: how many reports the endpoint has accepted.
        failures: how many attempts have failed.
    """

    def __init__(
        self,
        identify: Callable[[PlannedReport], str],
        outlet: Outlet,
        clock: Clock,
        rng: random.Random,
        backup: BackupPort,
    ) -> None:
        self.pace = Pace()
        self.stopped = ""
        self.is_halted = False
        self.waiting = 0
        self.reports = 0
        self.failures = 0
        self._identify = identify
        self._outlet = outlet
        self._clock = clock
        self._patience_ns = _TEST_PATIENCE_NS if isinstance(clock, TestClock) else PATIENCE_NS
        self._rng = rng
        self._backup = backup
        self._backup_waits = Interruptions()
        self._tally = Tally()
        self._holds: dict[int, Suspension] = {}
        # Accounts whose reports have failed. They are suspended once another account's report succeeds, which
        # shows that the endpoint works.
        self._suspects: dict[int, Suspension] = {}
        # By account: how often failures have suspended it since its last accepted report.
        self._strikes: dict[int, int] = {}
        self._taken_ns = 0  # when the last accepted report was sent
        self._ending = asyncio.Event()  # set once nothing more will be sent

    @property
    def notes(self) -> list[str]:
        """Notes about delays that the endpoint doesn't cause."""
        return [_BACKUP_NOTE] if self._backup.overdue_s >= BACKUP_NOTED_S else []

    def begin(self, tally: Tally, *, is_paused: bool) -> None:
        """Begin a run. The endpoint's refusals are recorded in `tally`."""
        self._tally = tally
        self._suspects.clear()
        is_paused = is_paused or self._ending.is_set() or self._backup.overdue_s >= BACKUP_WAIT_S
        self.is_halted = is_paused or self.pace.wait_ns(self._clock.now_ns()) > self._patience_ns

    def end(self) -> None:
        """Send nothing more, in this run and in all others."""
        self.is_halted = True
        self._ending.set()
        self._backup_waits.interrupt()

    async def wait_backed_up(self) -> bool:
        """Wait until the bucket has the report log's entries. On a timeout, halt the run and return False.

        A server that is restored without a report's plan would report that usage again. The endpoint might
        count it twice, because the new report may have another amount, or the endpoint may have forgotten the
        identifier.
        """
        async with self._backup_waits.block():
            if await self._backup.wait_copied(0 if self.is_halted else BACKUP_WAIT_S):
                return True
        self.is_halted = True
        return False

    def is_old(self, plan: PlannedReport) -> bool:
        """Return whether a report is so old that the endpoint may have accepted it and forgotten its id."""
        return not plan.unsent and self._clock.now_ns() - plan.stored_ns > SENDER_RESEND_NS

    def is_held(self, account_id: int, customer: str) -> bool:
        """Return whether the endpoint has refused the account a short while ago."""
        hold = self._holds.get(account_id)
        if hold is None:
            return False
        if hold.customer in (None, customer) and self._clock.now_ns() < hold.until_ns:
            self._tally.refused[account_id] = hold.cause
            return True
        del self._holds[account_id]
        return False

    def is_failing(self, account_id: int) -> bool:
        """Return whether the endpoint has failed with an account, and with no other, a short while ago."""
        hold = self._holds.get(account_id)
        return hold is not None and not hold.is_refused and self._clock.now_ns() < hold.until_ns

    def refuse(self, account_id: int, hold: Suspension) -> None:
        """Leave an account alone, as the report log says that its reports were rejected."""
        self._holds[account_id] = hold

    async def send(self, plan: PlannedReport, account: str, customer: str) -> Answer:
        """Send a report, several times if needed. The answer says if any attempt may have been accepted.

        `account` is the name of the plan's payer, and `customer` is the Stripe customer, or "".
        """
        if plan.unsent:
            return Answer(Verdict.TAKEN)
        report = Report(
            self._identify(plan),
            plan.named_id,
            account,
            customer,
            plan.hour,
            plan.amount,
            plan.usage_ns,
        )
        answer, may_be_taken = Answer(Verdict.LATER), False
        first_ns = 0  # when the first attempt was made
        for number in range(ATTEMPTS_MAX):
            wait_ns = self.pace.wait_ns(self._clock.now_ns())
            if answer.is_busy:
                wait_ns = max(wait_ns, BUSY_NS << number)
            if wait_ns > self._patience_ns:
                break
            if wait_ns:
                await wait_event(self._ending, wait_ns / 1e9 * (1 + _JITTER * self._rng.random()))
            # Check the report's age before each attempt, because a machine may sleep for days.
            if self.is_halted or not self._backup.may_send or self.is_old(plan):
                break
            began_ns = self._clock.now_ns()
            first_ns = first_ns or began_ns
            answer = await self._outlet.send(report)
            may_be_taken = may_be_taken or answer.may_be_taken
            if answer.verdict is Verdict.TAKEN:
                self.pace.taken(began_ns)
                self._gets_through(plan.account_id, began_ns)
                self.reports += 1
                self._tally.last_error = ""
                return answer
            self.failures += 1
            self._tally.last_error = answer.error
            if answer.verdict is not Verdict.LATER:
                self._refused(plan.account_id, customer, answer)
                return answer._replace(may_be_taken=may_be_taken)
            if answer.is_busy:
                continue
            self.pace.failed(began_ns=began_ns, now_ns=self._clock.now_ns(), retry_after=answer.retry_after)
            if answer.may_be_taken and self._leaves(plan.account_id, customer, answer, first_ns, number):
                return answer._replace(may_be_taken=True)
        self.is_halted = self.is_halted or not answer.is_busy
        return answer._replace(may_be_taken=may_be_taken)

    def _leaves(self, account_id: int, customer: str, answer: Answer, first_ns: int, number: int) -> bool:
        """Return whether others go on after an account's failure: it may be the only one that fails."""
        pause_ns = FAILING_NS[min(self._strikes.get(account_id, 0), len(FAILING_NS) - 1)]
        hold = Suspension(customer, self._clock.now_ns() + pause_ns, answer.error, is_refused=False)
        if self._taken_ns > first_ns or account_id in self._strikes:
            self._hold(account_id, hold)
            return True
        if number == 0 or not self.waiting or len(self._suspects) == SUSPECTS_MAX:
            return False
        self._suspects[account_id] = hold
        return True

    def _gets_through(self, account_id: int, began_ns: int) -> None:
        """Leave accounts alone that have failed before this one got through."""
        self._taken_ns = max(self._taken_ns, began_ns)
        self._suspects.pop(account_id, None)
        self._strikes.pop(account_id, None)
        for suspect, hold in self._suspects.items():
            self._hold(suspect, hold)
        self._suspects.clear()

    def _hold(self, account_id: int, hold: Suspension) -> None:
        self._holds[account_id] = hold
        self._tally.refused[account_id] = hold.cause
        if not hold.is_refused:
            self._strikes[account_id] = self._strikes.get(account_id, 0) + 1

    def _refused(self, account_id: int, customer: str, answer: Answer) -> None:
        """Leave an account alone for a while; or, if the endpoint refuses all reports, the endpoint."""
        if answer.verdict is Verdict.STOPPED:
            self.stopped = answer.error
            self.is_halted = True
            return
        self._hold(account_id, Suspension(customer, self._clock.now_ns() + HOLD_NS, answer.error))
