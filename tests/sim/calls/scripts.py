"""The scripts of the calls' profile: for each small account a few calls that meet."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import NamedTuple

from .account_model import Account
from .correction_calls import USAGE, Amend, Explain, ListVoided, Void
from .hold_calls import ChangeGrant, ChangeRates, Hold, Release, Settle
from .load_calls import DiscardLoad, ReplaceLoad, RevertLoad, StageLoad
from .usage_calls import ALLOWANCE, Call, Ingest, MakeGrant, ReadEntitlement, ReadTotal, Take


class Plan(NamedTuple):
    """A feature, and the metrics that draw on it: one counts events, the other one adds up values."""

    feature: str
    calls: str
    tokens: str
    rates: dict[str, int]  # by metric

    def account(self) -> Account:
        """Return the model of an account that has done nothing."""
        return Account(self.rates, ALLOWANCE)


API = Plan("api", "calls", "tokens", {"calls": 1, "tokens": 2})
# A script that changes the rates of a feature has it for itself.
JOBS = Plan("jobs", "calls.jobs", "tokens.jobs", {"calls.jobs": 1, "tokens.jobs": 2})


class Scene:
    """Where a script's calls are drawn.

    Attributes:
        number: of the call that is drawn now.
    """

    def __init__(self, rng: random.Random, account: int | str, plan: Plan) -> None:
        self.rng = rng
        self.account = account
        self.plan = plan
        self.number = 0

    def metric(self) -> str:
        """Return one of the metrics."""
        return self.rng.choice((self.plan.calls, self.plan.tokens))

    def event(self, name: str | None) -> tuple[str, int, str | None]:
        """Return an event's metric, value and id."""
        metric = self.metric()
        return metric, 1 if metric == self.plan.calls else self.rng.randint(1, 6), name


def _ingest(scene: Scene) -> Call:
    """Return a call that stores new events, or one of the script's ids again."""
    events = []
    for place in range(scene.rng.choice((1, 1, 2, 3))):
        name = scene.rng.choice((None, f"event {scene.number}.{place}", "the same"))
        events.append(scene.event(name))
    return Ingest(scene.account, events)


def _take(scene: Scene) -> Call:
    name = f"take {scene.number}"
    return Take(scene.account, *scene.event(scene.rng.choice((None, name, name, "the same"))))


def _impatient_take(scene: Scene) -> Call:
    """Return a take that has an answer in any case."""
    otherwise = scene.rng.choice((None, False, True))
    return Take(scene.account, *scene.event(f"take {scene.number}"), otherwise=otherwise)


def _lone_take(scene: Scene) -> Call:
    """Return a take that nobody repeats."""
    take = _impatient_take(scene)
    take.has_identity = False
    return take


def _grant(scene: Scene) -> Call:
    name = scene.rng.choice((f"grant {scene.number}", "the same"))
    return MakeGrant(scene.account, scene.rng.randint(1, 20), name)


def _read(scene: Scene) -> Call:
    if scene.rng.random() < 0.5:
        return ReadEntitlement(scene.account)
    return ReadTotal(scene.account, scene.metric())


def _hold(scene: Scene) -> Call:
    return Hold(scene.account, scene.rng.choice(("job", "job", "other job")), scene.rng.choice((4, 8)))


def _settle(scene: Scene) -> Call:
    """Return a settlement: that of another process may say otherwise."""
    calls, tokens = scene.rng.choice(((2, 0), (0, 3), (1, 5), (0, 0)))
    used = {scene.plan.calls: calls, scene.plan.tokens: tokens}
    return Settle(scene.account, "job", {metric: value for metric, value in used.items() if value})


def _change_rates(scene: Scene) -> Call:
    return ChangeRates(scene.account, {metric: scene.rng.randint(1, 4) for metric in scene.plan.rates})


def _file(scene: Scene) -> list[int]:
    """Return the values of a file's events."""
    return [scene.rng.randint(1, 9) for _ in range(scene.rng.choice((1, 3)))]


_MAKERS: dict[str, Callable[[Scene], Call]] = {
    "ingest": _ingest,
    "take": _take,
    "impatient take": _impatient_take,
    "lone take": _lone_take,
    "grant": _grant,
    "change grant": lambda scene: ChangeGrant(scene.account, "the same", scene.rng.randint(1, 20)),
    "change rates": _change_rates,
    "hold": _hold,
    "settle": _settle,
    "release": lambda scene: Release(scene.account, "job"),
    "amend": lambda scene: Amend(scene.account, scene.plan.tokens, scene.rng.randint(1, 3)),
    "void": lambda scene: Void(scene.account, scene.plan.tokens),
    "replace load": lambda scene: ReplaceLoad(scene.account, scene.plan.tokens, _file(scene)),
    "stage load": lambda scene: StageLoad(scene.account, scene.plan.tokens, _file(scene)),
    "revert load": lambda scene: RevertLoad(scene.account, scene.plan.tokens),
    "discard load": lambda scene: DiscardLoad(scene.account, scene.plan.tokens),
    "read": _read,
    "list voided": lambda scene: ListVoided(scene.account, scene.plan.tokens),
    "explain": lambda scene: Explain(scene.account, scene.plan.tokens),
}


class Kind(NamedTuple):
    """A kind of script: the calls to draw from, each as often as it is named."""

    calls: tuple[str, ...]
    plan: Plan = API
    beginning: tuple[str, int, str] | None = None  # the event that its accounts have: metric, value and id


KINDS = {
    "events": Kind(("ingest", "ingest", "read")),
    "takes": Kind(("take", "take", "take", "ingest", "grant", "read")),
    "refusals": Kind(("lone take", "lone take", "lone take", "grant", "read")),
    "repeated refusals": Kind(("impatient take", "impatient take", "impatient take", "grant", "read")),
    "holds": Kind(("hold", "hold", "settle", "settle", "settle", "release", "take", "read")),
    "grants": Kind(("grant", "grant", "change grant", "change grant", "take", "read")),
    # Without reads: a change is answered before it is committed, and so before events that came earlier are.
    "rates": Kind(("change rates", "change rates", "take", "ingest", "ingest"), JOBS),
    "corrections": Kind(
        ("void", "void", "amend", "amend", "explain", "list voided", "grant", "take", "read"),
        beginning=(API.tokens, 5, USAGE),
    ),
    "first voids": Kind(("void",), beginning=(API.tokens, 5, USAGE)),
    "loads": Kind(
        ("replace load", "replace load", "replace load", "revert load", "discard load", "ingest", "explain")
    ),
    "staged loads": Kind(("replace load", "stage load", "explain")),
}


def draw_kinds(rng: random.Random, names: tuple[str, ...], count: int) -> list[Kind]:
    """Draw the kinds of a run's scripts. One script at most has a plan of its own."""
    found = [KINDS[rng.choice(names)] for _ in range(count)]
    lone = next((kind for kind in found if kind.plan is not API), None)
    return [kind for kind in found if kind.plan is API] + ([] if lone is None else [lone])


def draw_calls(rng: random.Random, kind: Kind, account: int | str) -> list[Call]:
    """Draw the calls of a script."""
    scene = Scene(rng, account, kind.plan)
    calls = []
    for scene.number in range(rng.randint(2, 4)):
        call = _MAKERS[rng.choice(kind.calls)](scene)
        call.feature = kind.plan.feature
        calls.append(call)
    return calls
