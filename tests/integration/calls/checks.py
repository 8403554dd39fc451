"""Whether an account is as it has to be after the calls on it.

The service lists the account's events. Each of them must come from a call that has happened or may have, and
is there once; what a caller was told must be right at some moment of the call; and the service's totals and
credits must be those of `calls_model`.
"""

import itertools
from collections import Counter, defaultdict
from typing import NamedTuple

from calls.client import NOTHING, REFUSED
from calls.crew import Call
from calls.model import GRANTS, SUMS, Account, Key, Register, Step, by_key, cost_of, name_of

# for which a change may come after its caller has given up: the client's second, and a halted process's time
LATE_NS = 2_500_000_000


class Seen(NamedTuple):
    """What the service says of an account at rest."""

    steps: list[Step]
    totals: dict[str, tuple[int, int]]  # by metric, count and sum
    credits: tuple[int, int, int, int]  # left, used, held, overage
    paper: int = 0  # used of the feature whose rate changes


class Claims:
    """What callers were told about one event."""

    def __init__(self) -> None:
        self.stored = 0  # callers who were told that they have stored it
        self.must = False  # somebody was told that it is there
        self.may = False  # there was no answer
        # Somebody was told no without an answer, and the client has taken the event back.
        self.is_withdrawn = False


class Checks:
    """The comparison of one account. `run` raises AssertionError."""

    def __init__(self, calls: list[Call], seen: Seen) -> None:
        self.calls = calls
        self.seen = seen
        self.model = Account(seen.steps)
        self.by_key = by_key(seen.steps)
        self.known: dict[Key, int] = {}  # when somebody was first told that an event is there

    def run(self, rates: Register) -> None:
        """Make all checks; `rates` is that of the metric `pages`."""
        check_credits(self.seen, rates)
        for key, steps in self.by_key.items():
            counted = [step for step in steps if step.place not in self.model.voided]
            assert len(counted) <= 1, f"{key} counts {len(counted)} times"
            is_new = all(step.follows == last.place for last, step in itertools.pairwise(steps))
            assert is_new, f"{key} is stored {len(steps)} times"
        claims = self._claims()
        self._check_claims(claims)
        self._check_corrections()
        self._check_settlement()
        self._check_grants()
        self._check_answers()

    def _named(self, *names: str) -> list[Call]:
        return [call for call in self.calls if call.name in names]

    def _know(self, key: Key, call: Call) -> None:
        self.known[key] = min(self.known.get(key, call.ended_ns), call.ended_ns)

    # ------------------------------------------------------------ usage

    def _claims(self) -> dict[Key, Claims]:
        found: dict[Key, Claims] = defaultdict(Claims)
        for call in self._named("ingest"):
            events = call.terms["events"]
            for event, outcome in zip(events, call.value or ["unknown"] * len(events), strict=True):
                key = event["metric_code"], event["id"] or event["properties"]["tag"]
                assert outcome != "rejected", f"{event} was rejected"
                found[key].stored += outcome == "stored"
                found[key].may |= outcome == "unknown" and call.outcome != NOTHING
                if outcome in {"stored", "duplicate", "conflict"}:
                    found[key].must = True
                    self._know(key, call)
                    steps = self.by_key.get(key, [])
                    assert steps, f"{key} isn't there, but a caller was told {outcome}"
                    is_equal = any(step.value == event["value"] for step in steps)
                    assert is_equal == (outcome != "conflict"), f"{key} was {outcome}"
        for call in self._named("take"):
            key = _key(call)
            claim = found[key]
            if not call.is_done:
                # A process that asks again, and is told no, takes its earlier attempts back.
                is_over = any(
                    other.by == call.by and self._is_no(other, key, call.ended_ns) for other in self.calls
                )
                claim.is_withdrawn |= is_over
                claim.may |= call.may_have_happened and not is_over
            elif call.value["is_certain"]:
                claim.must |= call.value["allowed"]
                if call.value["allowed"]:
                    self._know(key, call)
            elif call.value["allowed"]:
                claim.must |= call.is_kept
                claim.may = True
            else:
                claim.is_withdrawn |= call.is_kept
                claim.may |= not call.is_kept
        return found

    @staticmethod
    def _is_no(call: Call, key: Key, after_ns: int) -> bool:
        """Return whether a process was told that a `take` isn't stored, and has nothing left to take back."""
        if call.name != "take" or (call.terms["metric_code"], call.terms.get("id")) != key:
            return False
        return call.began_ns >= after_ns and call.is_kept and not call.value["allowed"]

    def _check_claims(self, claims: dict[Key, Claims]) -> None:
        corrected = {(call.terms["metric_code"], call.terms["id"]) for call in self._named("void", "amend")}
        for key, claim in claims.items():
            steps = self.by_key.get(key, [])
            is_counted = any(step.place not in self.model.voided for step in steps)
            assert claim.stored <= max(len(steps), 1), f"{claim.stored} callers have stored {key}"
            if claim.must and key not in corrected:
                assert is_counted, f"{key} doesn't count, but a caller was told that it does"
            if not claim.must and not claim.may:
                assert not is_counted, f"{key} counts, but its caller was told no"
                assert not steps or claim.is_withdrawn, f"{key} was stored, but its caller was told no"
        for key in self.by_key:
            is_own = key[0] == GRANTS or str(key[1]).startswith(("amends ", "credits/job/settled"))
            assert is_own or key in claims, f"nobody has sent {key}"

    # ------------------------------------------------------------ corrections

    def _check_corrections(self) -> None:
        for key in {(call.terms["metric_code"], call.terms["id"]) for call in self._named("void", "amend")}:
            if not self.by_key.get(key):
                continue  # the event's own call had no answer
            step = self.by_key[key][0]
            (right,) = self.by_key.get((key[0], f"amends {step.place[0]}:{step.place[1]}")) or [None]
            voids = self._named("void")
            amends = self._named("amend")
            is_voided = step.place in self.model.voided
            is_right_voided = right is None or right.place in self.model.voided
            if any(call.is_done for call in voids):
                assert is_voided, f"{key} counts, though it was voided"
                assert is_right_voided, f"{key} was voided, but the event in its place counts"
            done_again = [
                call
                for call in self._named("ingest")
                if any(void.is_done and void.ended_ns < call.began_ns for void in voids)
                and {"stored", "duplicate"} & set(call.value or ())
            ]
            if done_again:
                assert self.by_key[key][-1].place not in self.model.voided, (
                    f"{key} was done again, and is free"
                )
            if is_voided and is_right_voided:
                assert any(call.may_have_happened for call in voids), f"nobody has voided {key}"
            if right is not None:
                assert is_voided, f"{key} counts beside the event in its place"
                asked = [call for call in amends if call.terms["value"] == right.value]
                assert any(call.may_have_happened for call in asked), f"nobody has amended {key} so"
            for call in amends:
                if call.is_done:
                    assert right is not None, f"{key} was amended, but no event is in its place"
                    assert right.value == call.terms["value"], f"{key} was amended to another value"
                assert call.outcome != REFUSED or is_voided, f"{key} counts: why was it not amended?"

    # ------------------------------------------------------------ reservations and grants

    def _check_settlement(self) -> None:
        settles = self._named("settle")
        used: Counter[str] = Counter()
        for (metric, name), steps in self.by_key.items():
            if str(name).startswith("credits/job/settled"):
                used[metric] += steps[0].value if metric in SUMS else 1
        is_settled = (GRANTS, "job/settled") in self.by_key
        assert is_settled or not used, f"{dict(used)} of a settlement that isn't there"
        for call in settles:
            if call.is_done:
                assert is_settled, f"the settlement is lost: {call}"
                assert used == call.terms["used"], f"{dict(used)} was stored, and {call} answered"
                self._know((GRANTS, "job/settled"), call)
            if call.outcome == REFUSED:
                assert is_settled, f"refused, though nothing was settled: {call}"
                assert used != call.terms["used"], f"refused, though nothing else was settled: {call}"
        asked = [call for call in settles if call.may_have_happened and call.terms["used"] == used]
        assert asked or not is_settled, f"nobody has settled {dict(used)}"
        holds = self._named("hold")
        for call in holds:
            if call.is_done:
                assert (GRANTS, "job/held") in self.by_key, "the reservation is lost"
                self._know((GRANTS, "job/held"), call)
        ends = [call for call in self._named("settle", "release") if call.is_done]
        if any(end.began_ns > hold.ended_ns for end in ends for hold in holds if hold.is_done):
            assert not self.model.holds, "the reservation has ended, and is held"

    def _check_grants(self) -> None:
        for call in self._named("grant"):
            (step,) = self.by_key.get((GRANTS, call.terms["id"])) or [None]
            if call.is_done:
                assert step is not None, f"the grant is lost: {call}"
                assert step.value == call.terms["amount"], f"{step.value} was granted: {call}"
                self._know(step.key, call)
            assert call.outcome != REFUSED or step is not None, f"refused without a reason: {call}"
        changes: dict[int, list[Step]] = defaultdict(list)
        for step in self.seen.steps:
            if "changes" in step.properties:
                assert name_of(step.properties["changes"]) == "paid", f"nobody has changed {step}"
                changes[int(step.properties["amount"])].append(step)
        for call in self._named("change_grant"):
            steps = changes.pop(call.terms["amount"], [])
            assert len(steps) <= call.may_have_happened, f"{len(steps)} changes by {call}"
            assert steps or not call.is_done, f"the change is lost: {call}"
            for step in steps:
                last_ns = call.ended_ns + LATE_NS * (not call.is_done)
                assert call.began_ns <= step.stored_ns <= last_ns, (
                    f"changed at {step.stored_ns / 1e9:.3f}: {call}"
                )
        assert not changes, f"nobody has made these changes: {changes}"

    # ------------------------------------------------------------ what callers were told on the way

    def _window(self, call: Call) -> range:
        """Return the places of the states that a caller may have been told about."""
        model, first = self.model, 0
        for key, known_ns in self.known.items():
            if known_ns < call.began_ns and self.by_key.get(key):
                first = max(first, model.record_of[self.by_key[key][0].place])
        last = max(
            n for n, time_ns in enumerate(model.times) if time_ns <= max(call.ended_ns, model.times[first])
        )
        return range(first, last + 1)

    def _check_answers(self) -> None:
        model = self.model
        for call in self.calls:
            if call.name == "explain" and call.is_done:
                for place in (0, 1):
                    parts = sum(
                        -line[1 + place] if line[0] == "voided" else line[1 + place]
                        for line in call.value["lines"]
                    )
                    assert parts == call.value["total"][place], f"the lines don't add up: {call}"
            window = self._window(call)
            if call.name == "entitlement" and call.is_done:
                found = [model.states[n] for n in window]
                assert tuple(call.value) in found, f"{found} would be right: {call}"
            if call.name == "usage" and call.is_done:
                wanted = [model.totals[n].get(call.terms["metric_code"], (0, 0)) for n in window]
                assert tuple(call.value) in wanted, f"{wanted} would be right: {call}"
            if call.name in {"take", "hold"} and call.terms.get("metric_code") != "pages":
                self._check_room(call, window)

    def _check_room(self, call: Call, window: range) -> None:
        """Check that there was room for what was allowed, and none for what was refused."""
        model, terms = self.model, call.terms
        key = _key(call)
        cost = terms["amount"] if call.name == "hold" else cost_of(terms["metric_code"], terms["value"])
        # A client stores later, whatever is left, what it has allowed without the service.
        is_later = any(
            other.name == "take" and other.terms.get("otherwise")
            for other in self.calls
            if _key(other) == key
        )
        for step in self.by_key.get(key, []):
            left = model.left_before[step.place]
            assert cost <= left or is_later, f"{left} was left for {call}"
        is_refused = (
            call.name == "take" and call.is_done and call.value["is_certain"] and not call.value["allowed"]
        )
        if is_refused or (call.outcome == REFUSED and call.error.startswith("LimitReached")):
            records = {step.place for step in self.seen.steps if model.record_of[step.place] in window}
            lefts = {model.states[n].left for n in window} | {model.left_before[place] for place in records}
            assert min(lefts) < cost, f"{sorted(lefts)} was left for {call}"


def _key(call: Call) -> Key | None:
    """Return the identity of what a call takes or holds."""
    if call.name == "hold":
        return GRANTS, "job/held"
    if call.name != "take":
        return None
    return call.terms["metric_code"], call.terms.get("id") or call.terms["properties"]["tag"]


def check_credits(seen: Seen, rates: Register | None = None) -> Account:
    """Check that the service's totals and credits are those of the account's events; return the account's
    model.
    """
    model = Account(seen.steps)
    for metric, total in seen.totals.items():
        assert total == model.total(metric), f"{metric}: {total}, by its events {model.total(metric)}"
    assert seen.credits == model.state, f"{seen.credits}, by the events {model.state}"
    if rates is not None:
        sums: set[tuple[int, int]] = {(0, 0)}  # the newest rate so far, and what was used
        for step in model.steps:
            if step.metric == "pages":
                possible = rates.possible(step.stored_ns, step.stored_ns)
                sums = {(rate, used + rate) for last, used in sums for rate in possible if rate >= last}
        assert seen.paper in {used for _, used in sums}, f"{seen.paper} pages, where {sums} are possible"
    return model
