"""The alerts metric sums the overage under a hard limit, from the instant at which a log begins the rules of
terms.
"""

import pytest

from tallymark_protocol.arithmetic import int128
from tallymark_protocol.model import Allowance
from tallymark_store.fold.reads.account_totals import period_stats
from tallymark_store.fold.rules import V13_TERMS

from ..store_driver import BASE
from .test_recounts import RecountedRun
from .test_usage_tracking import ACCOUNTS, DEFAULTS, HOUR, RATE


def logged_overage(run, account, start_ns):
    """Return a month's sums of the overage metric and of the alerts metric."""
    run.write_pending()
    run.driver.sync()
    fold = run.partition.fold
    stats = [period_stats(fold, account, fold.schemas.slot_of(run.codes[key]), start_ns)[0] for key in (0, 1)]
    return tuple(0 if one is None else int128.from_bytes(one.sum) for one in stats)


def test_excess_from_before_the_upgrade_is_never_withheld():
    """A sender may have reported it, and would take it back."""
    run = RecountedRun(1, Allowance(0, "month"))
    run.wait(HOUR)
    early = run.send(1, 30)
    run.wait(HOUR)
    run.driver.raise_rules(0, run.now, V13_TERMS)
    run.wait(HOUR)
    later = run.send(1, 4)
    (start_ns,) = run.months(1)
    assert logged_overage(run, 1, start_ns) == (34 * RATE, 4 * RATE)
    run.restart()
    run.send(1, 100, BASE + HOUR + 1)
    run.send(1, 1, run.now - 1)
    run.send(1, 2)
    assert logged_overage(run, 1, start_ns) == (137 * RATE, 7 * RATE)
    run.store(early)
    run.store(later)
    assert logged_overage(run, 1, start_ns) == (103 * RATE, 3 * RATE)
    run.driver.check_digests()


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(24))
def test_the_withheld_overage_of_each_month_is_its_overage_under_a_hard_limit(seed):
    run = RecountedRun(seed, DEFAULTS[seed % len(DEFAULTS)])
    run.driver.raise_rules(0, run.now, V13_TERMS)
    terms_ns = run.now
    for _ in range(150):
        run.step()
    months = [(one, *month) for one in ACCOUNTS for month in run.months(one).items() if month[0] >= terms_ns]
    assert months
    for account, start_ns, (_, over, hard) in months:
        assert logged_overage(run, account, start_ns) == (over, hard)
    run.driver.check_digests()
