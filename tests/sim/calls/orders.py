"""Whether some order of calls explains what the service has said.

The order has to respect real time: a call that was answered before another one began comes first. An
unanswered call may have happened once, at any later time, or never. A script has few calls, so all orders are
tried.
"""

from __future__ import annotations

from typing import Any, Final

from .account_model import Account

NEVER_NS: Final = 2**63  # the end of calls without an answer
UNANSWERED: Final = "no answer"
NOTHING: Final = "nothing happened"
PROMISED: Final = "it happens later"
WITHDRAWN: Final = "it is taken back"
DOUBTFUL: Final = "perhaps it is taken back"
_OPTIONAL: Final = (UNANSWERED, WITHDRAWN, DOUBTFUL)
_OPEN: Final = (*_OPTIONAL, PROMISED)


class Deed:
    """What became of a call.

    Attributes:
        call: of `usage_calls` and its neighbours.
        began_ns: when it was made first.
        ended_ns: when it was answered.
        latest_ns: when it has happened at the latest, if ever.
        given_up_ns: when the caller has stopped waiting.
        answer: what `Call.apply` returns as well; or one of
            UNANSWERED: the call has happened once, at any later time, or never;
            NOTHING: the caller was told that the call has no effect;
            PROMISED: the call has happened in the end;
            WITHDRAWN: the call may have happened for a while, and has no effect in the end;
            DOUBTFUL: the call may have happened, and the process that was to take it back has died.
    """

    def __init__(self, call: Any, began_ns: int, ended_ns: int = NEVER_NS, answer: Any = UNANSWERED) -> None:
        self.call = call
        self.began_ns = began_ns
        self.ended_ns = ended_ns
        self.latest_ns = self.given_up_ns = NEVER_NS
        self.mark: Any = id(self)  # what equal deeds of a search have in common
        self.answer = answer

    @property
    def is_refused(self) -> bool:
        """Whether the answer says that the call has changed nothing."""
        return self.answer is NOTHING or (self.answer not in _OPEN and self.call.is_refusal(self.answer))


def is_explained(deeds: list[Deed], account: Account, seen: dict[str, Any]) -> bool:
    """Return whether an order of the calls gives their answers, and in the end what was seen of the account
    at rest.
    """
    return _Search(seen).has_order([deed for deed in deeds if not _is_idle(deed)], account)


def _is_idle(deed: Deed) -> bool:
    return deed.answer is NOTHING or (deed.answer is UNANSWERED and deed.call.is_read)


class _Search:
    """Tries all orders that end with what was seen."""

    def __init__(self, seen: dict[str, Any]) -> None:
        self._seen = seen
        self._tried: set[Any] = set()  # accounts with the deeds that were left, from where no order leads on

    def has_order(self, left: list[Deed], account: Account) -> bool:
        """Return whether the deeds that are left lead from an account to the end."""
        if all(deed.answer in _OPTIONAL for deed in left) and account.seen() == self._seen:
            return True
        state = account.key()
        place = state, frozenset(deed.mark for deed in left)
        if place in self._tried:
            return False
        self._tried.add(place)
        first_end_ns = min((deed.ended_ns for deed in left), default=NEVER_NS)
        for deed in left:
            if deed.began_ns > first_end_ns:
                continue  # another call was answered before this one began
            changed = account.copy()
            answer = deed.call.apply(changed)
            rest = [other for other in left if other is not deed and not _comes_too_late(other, deed)]
            if deed.answer in (WITHDRAWN, DOUBTFUL):
                places = range(len(account.events), len(changed.events))
                undo = Deed(_Undo(places), 0, answer=PROMISED if deed.answer is WITHDRAWN else UNANSWERED)
                undo.mark = places, undo.answer
                rest.append(undo)
            elif deed.answer not in (UNANSWERED, PROMISED, answer):
                continue
            elif deed.answer is UNANSWERED and changed.key() == state:
                continue  # as if it had never happened
            if self.has_order(rest, changed):
                return True
        return False


def _comes_too_late(unanswered: Deed, deed: Deed) -> bool:
    """Return whether a call has happened before another one, or never."""
    if unanswered.latest_ns < deed.began_ns:
        return True
    return unanswered.given_up_ns < deed.began_ns and unanswered.call.yields and deed.call.yields


class _Undo:
    """Takes back the events that a call has stored."""

    is_read = yields = False

    def __init__(self, places: range) -> None:
        self._places = places

    def apply(self, account: Account) -> None:
        for place in self._places:
            account.void(place)
