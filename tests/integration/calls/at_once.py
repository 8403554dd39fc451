"""Everything that is more than a plain event at once, with real processes that die:
`PYTHONPATH=tests/integration python -m calls.at_once`.

Client processes send, take, reserve, grant, correct and load on many small accounts, while the service is
killed, frozen and backed up. Then everything heals, and all accounts are compared with a model that knows
what each caller was told; so is the newest backup, once it is restored. The program prints its figures. On a
difference it ends with status 1, and keeps its folder.

`--cluster` has three stores and two gateways on etcd instead of one `tallymark dev` server.
"""

import argparse
import asyncio
import contextlib
import csv
import io
import itertools
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from calls.audit import (
    AGAIN,
    METRICS,
    ONCE,
    Auditor,
    Differences,
    audit_accounts,
    audit_alerts,
    audit_bills,
    audit_usage,
)
from calls.crew import Crew
from calls.loads import Bill, run_programs
from calls.model import ALLOWANCE, RATES, SUMS, Register
from calls.receivers import Receivers
from calls.restored import Backup, bill_schema, check_restored
from calls.scripts import HOUR_NS, SCRIPTS, Desk
from calls.service import DevServer, SmallCluster, command

from tallymark import (
    AggType,
    AlertThreshold,
    Allowance,
    AlreadyExistsError,
    AsyncClient,
    Draw,
    Feature,
    MetricSchema,
    PeriodType,
)

CLIENTS = 4
LANES = 8  # accounts at the same time
BILLS = 2  # accounts of them whose bills are checked at the same time
ACCOUNTS_PER_SECOND = 8.0  # at most, so that the comparison takes no longer than the run
ANSWERS_BETWEEN = (50, 600)  # between two disturbances
KEPT_SECONDS_MAX = 120.0
COMMAND_SECONDS_MAX = 20.0  # a command whose server was killed may try for minutes
KILLED = -9  # the status of a killed command


def paper(rate: int) -> Feature:
    """Return the feature whose rate changes."""
    return Feature(code="paper", draws=[Draw("pages", rate)], default=Allowance(10**9, None))


class Run:
    """One run, with all its notes."""

    def __init__(self, folder: Path, seconds: float, seed: int, *, is_cluster: bool) -> None:
        self.folder = folder
        self.rng = random.Random(seed)
        self.service = (
            SmallCluster(folder / "cluster")
            if is_cluster
            else DevServer(folder / "data", log=folder / "server.log")
        )
        self.receivers = Receivers(self.service.host, seed)
        self.crew = Crew(folder, self.service.addresses, self.service.api, self.rng)
        self.desks: list[Desk] = []
        self.bills: list[Bill] = []
        self.rates = Register(1)
        self.feature = paper(1)
        self.backups: list[Backup] = []
        self.counts: Counter[str] = Counter()
        self.differences = Differences()
        self._seconds = seconds
        self._ends = 0.0
        self._numbers = itertools.count(1)

    @property
    def _is_over(self) -> bool:
        return time.perf_counter() >= self._ends

    async def run(self) -> None:
        """Make the calls, then compare."""
        try:
            await self.receivers.start()
            await self.service.start()
            async with AsyncClient(self.service.addresses, timeout=120.0) as client:
                await self._define(client)
                await asyncio.gather(*(self.crew.hire() for _ in range(CLIENTS)))
                self._ends = time.perf_counter() + self._seconds
                async with asyncio.TaskGroup() as group:
                    for _ in range(LANES):
                        group.create_task(self._use_accounts())
                    for _ in range(BILLS):
                        group.create_task(self._load_bills(client))
                    group.create_task(self._change_rates(client))
                    group.create_task(self._back_up())
                    group.create_task(self._export())
                    group.create_task(self._disturb())
                await self.crew.wait_kept(KEPT_SECONDS_MAX)
                await self.crew.close()
                await self._compare(client)
        finally:
            self.crew.kill_all()
            self.service.close()
            await self.receivers.close()

    async def _define(self, client: AsyncClient) -> None:
        thresholds = [
            AlertThreshold(code="once", value=ONCE),
            AlertThreshold(code="again", value=AGAIN, recurring=True),
        ]
        for code in METRICS:
            schema = MetricSchema(
                code=code,
                agg_type=AggType.SUM if code in SUMS else AggType.COUNT,
                period_type=PeriodType.LIFETIME,
                thresholds=thresholds if code == "tokens" else [],
            )
            await client.metrics.create(schema)
        draws = [Draw(metric, rate) for metric, rate in RATES.items()]
        await client.features.create(Feature(code="credits", draws=draws, default=Allowance(ALLOWANCE, None)))
        await client.features.create(self.feature)
        hook = await client.webhooks.create(
            f"{self.receivers.url}/alerts", metric_codes=["tokens"], from_start=True
        )
        self.receivers.alerts.secret = hook.secret
        start = time.time_ns() - 33 * HOUR_NS
        await client.senders.create("hours", url=f"{self.receivers.url}/usage", start=start)

    # ------------------------------------------------------------ at the same time

    async def _use_accounts(self) -> None:
        while not self._is_over:
            next_at = time.perf_counter() + LANES / ACCOUNTS_PER_SECOND
            (script,) = self.rng.choices(list(SCRIPTS), list(SCRIPTS.values()))
            desk = Desk(f"{script.__name__} {next(self._numbers)}", self.crew, self.rng)
            self.desks.append(desk)
            await script(desk)
            await asyncio.sleep(next_at - time.perf_counter())

    async def _load_bills(self, client: AsyncClient) -> None:
        while not self._is_over:
            bill = Bill(f"bill{next(self._numbers)}", self.crew, self.rng)
            with contextlib.suppress(AlreadyExistsError):  # an earlier attempt has created it
                await client.metrics.create(bill_schema(bill.metric))
            self.bills.append(bill)
            await run_programs(bill, self.crew, self.rng)

    async def _change_rates(self, client: AsyncClient) -> None:
        for rate in itertools.count(2):
            await self._wait_answers()
            if self._is_over:
                return
            began_ns, self.feature = time.time_ns(), paper(rate)
            await client.features.update(self.feature)
            self.rates.write(rate, began_ns, time.time_ns(), is_done=True)

    async def _wait_answers(self) -> None:
        """Wait until some further calls were answered, or the time is over."""
        wanted = self.crew.answered + self.rng.randint(*ANSWERS_BETWEEN)
        while self.crew.answered < wanted and not self._is_over:  # noqa: ASYNC110 - the crew tells nobody
            await asyncio.sleep(0.01)

    async def _disturb(self) -> None:
        while not self._is_over:
            await self._wait_answers()
            if self.rng.random() < 0.3:
                await self.crew.kill(self.crew.any())
            else:
                await self.service.disturb(self.rng)
        await self.service.heal()

    async def _back_up(self) -> None:
        while not self._is_over:
            await self._wait_answers()
            began_ns, target = time.time_ns(), self.folder / "backup"
            words = ("backup", target, *self.service.backup_options)
            status, text = await command(
                self.service.addresses[0], *words, folder=self.folder, seconds=COMMAND_SECONDS_MAX
            )
            self.counts["backups" if status == 0 else "backups given up"] += 1
            if status == 0:
                self.backups.append(Backup(target, began_ns, time.time_ns()))
            elif status not in {1, 3, KILLED} or "Traceback" in text:
                self.differences.append(f"backup: status {status}: {text[-2_000:]}")

    async def _export(self) -> None:
        while not self._is_over:
            await self._wait_answers()
            if not self.bills:
                continue
            bill, began_ns = self.bills[-1], time.time_ns()
            words = ("export", "current", "--metric", bill.metric)
            status, text = await command(
                self.service.addresses[0], *words, folder=self.folder, seconds=COMMAND_SECONDS_MAX
            )
            self.counts["exports" if status == 0 else "exports given up"] += 1
            if status == 0:
                totals = [int(row["total"]) for row in csv.DictReader(io.StringIO(text))]
                bill.exports.append((totals, began_ns, time.time_ns()))
            elif "Traceback" in text:
                self.differences.append(f"export: status {status}: {text[-2_000:]}")

    # ------------------------------------------------------------ comparing

    def _tell(self, what: str) -> None:
        print(f"{self._seconds + time.perf_counter() - self._ends:.0f} s: {what}", flush=True)

    async def _compare(self, client: AsyncClient) -> None:
        found = self.differences
        self._tell("all calls are over")
        seen = await audit_accounts(Auditor(client), self.desks, self.rates, found)
        self._tell("accounts compared")
        bills = await audit_bills(client, self.bills, found)
        self._tell("bills compared")
        self.counts["alerts"] = await audit_alerts(client, seen, self.receivers, found)
        self._tell("alerts compared")
        self.counts["reported hours"] = await audit_usage(client, seen, self.receivers, found)
        self._tell("reports compared")
        self.service.close()
        if not self.backups:
            found.append("no backup was taken")
            return
        counting = {bill: bills[bill.metric] for bill in self.bills}
        self.counts["restored accounts"] = await check_restored(
            self.folder, self.backups[-1], self.desks, seen, counting, self.rates, self.feature, found
        )

    def figures(self) -> str:
        """Return what was done."""
        counts = self.counts | {"accounts": len(self.desks), "bills": len(self.bills)}
        parts = {"calls": self.crew.counts, "faults": self.service.counts, "besides": counts}
        return "\n".join(
            f"{name}: " + ", ".join(f"{key} {count}" for key, count in sorted(some.items()))
            for name, some in parts.items()
        )


async def run_in(folder: Path, seconds: float, seed: int, *, is_cluster: bool = False) -> Run:
    """Make one run in an empty folder. Its `differences` are empty if all is well."""
    run = Run(folder, seconds, seed, is_cluster=is_cluster)
    await run.run()
    return run


def main() -> int:
    """Run, and print the figures."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=1_200.0, help="for which calls are made")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cluster", action="store_true")
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="calls-at-once-"))
    began = time.perf_counter()
    run = asyncio.run(run_in(folder, arguments.seconds, arguments.seed, is_cluster=arguments.cluster))
    print(run.figures())
    print(f"{time.perf_counter() - began:.0f} s, {len(run.differences)} differences")
    if not run.differences:
        shutil.rmtree(folder)
        return 0
    (folder / "differences.txt").write_text("\n\n".join(run.differences))
    print("\n\n".join(run.differences[:5])[:12_000], f"\nall of it is in {folder}", sep="\n")
    return 1


if __name__ == "__main__":
    sys.exit(main())
