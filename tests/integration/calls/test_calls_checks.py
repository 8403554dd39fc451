"""The checks of `at_once.py` find what they are there for: each defect that a service could have is refused,
and right answers aren't.
"""

import random

import pytest
from calls.checks import Checks, Seen
from calls.client import DONE
from calls.crew import Call
from calls.loads import Bill
from calls.model import GRANTS, Register, Step


def call(name, told=None, /, at=10, **terms):
    """Return a call that was answered within its time."""
    made = Call(name, terms, 1.0)
    made.outcome, made.value, made.began_ns, made.ended_ns, made.is_kept = DONE, told, at, at + 9, True
    return made


def taken(*, allowed, left=10, is_certain=True):
    """Return a `take` of two tokens, which cost 4 credits."""
    told = {"allowed": allowed, "left": left, "is_certain": is_certain}
    return call("take", told, metric_code="tokens", value=2, id="t")


def step(metric, value, name, offset, properties=None, voids=None):
    """Return an event of partition 0, stored at ten times its offset."""
    return Step(metric, value, name, properties or {}, (0, offset), 10 * offset, 10 * offset, voids)


TOKENS = step("tokens", 2, "t", 1)
VOID = step("tokens", 2, "0:1", 2, {"tallymark.reason": "the caller was told no"}, voids=(0, 1))
SETTLE = call("settle", used={"tokens": 2, "calls": 1})
SETTLED = [
    step(GRANTS, 0, "job/settled", 1, {"ends": ""}),
    step("tokens", 2, "credits/job/settled", 1),
    step("calls", 1, "credits/job/settled/0", 1),
]


@pytest.mark.parametrize(
    ("calls", "steps", "told", "problem"),
    [
        ([taken(allowed=True)], [TOKENS], (8, 4, 0, 0), ""),
        ([taken(allowed=True)], [], (12, 0, 0, 0), "a caller was told that it does"),
        ([taken(allowed=True)], [TOKENS], (12, 0, 0, 0), "by the events"),
        ([taken(allowed=False, is_certain=False)], [TOKENS, VOID], (12, 0, 0, 0), ""),
        ([taken(allowed=False, is_certain=False)], [TOKENS], (8, 4, 0, 0), "its caller was told no"),
        ([taken(allowed=False, left=0)], [], (12, 0, 0, 0), "was left for"),
        ([taken(allowed=True)], [TOKENS, step("tokens", 2, "t", 2)], (4, 8, 0, 0), "counts 2 times"),
        ([SETTLE], SETTLED, (7, 5, 0, 0), ""),
        ([SETTLE], SETTLED[:2], (8, 4, 0, 0), "was stored, and"),
        (
            [call("entitlement", [12, 0, 0, 0], at=50), taken(allowed=True)],
            [TOKENS],
            (8, 4, 0, 0),
            "would be right",
        ),
    ],
)
def test_accounts(calls, steps, told, problem):
    """An account has the events that its callers were told of, and credits that fit them."""
    checks = Checks(calls, Seen(steps, {}, told))
    if problem:
        with pytest.raises(AssertionError, match=problem):
            checks.run(Register(1))
    else:
        checks.run(Register(1))


def test_bills():
    """All accounts have all rows of a version that may count."""
    bill = Bill("bill", None, random.Random(1))
    bill.register.write(1, 10, 20, is_done=True)
    bill.register.write(2, 15, 30, is_done=False)
    bill.register.write(3, 40, 50, is_done=True)
    assert bill.check([9] * 6, 60) == 3
    assert bill.check_totals([6] * 6, 42, 45, "") == 2
    for totals, problem in (
        ([3, 3, 9], "several versions"),
        ([7], "lack rows"),
        ([6], "version 2 counts"),
        ([], "version 0"),
    ):
        with pytest.raises(AssertionError, match=problem):
            bill.check(totals, 60)
