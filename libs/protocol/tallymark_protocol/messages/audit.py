"""Messages for the audit log, which lists operations and changes to definitions, grants and keys."""

from __future__ import annotations

from tallymark_protocol.errors import WireError
from tallymark_protocol.messages.base import Message, Text
from tallymark_protocol.messages.calls import Call, ManyRows, Metrics, Rule
from tallymark_protocol.permissions import Permissions, Right, check_accounts


class AuditEntry(Message, frozen=True):
    """Who has changed what, when and why. An entry has the numbers of accounts, and no names."""

    name: str
    kind: str  # such as "correct" or "metric_create"
    requested_ns: int
    finished_ns: int = 0  # 0: the operation runs
    key: str = ""  # the name of the caller's key; "": the caller has shown none
    is_key_bound: bool = False  # to accounts; then the key's name may be a customer's
    accounts: list[int] = []  # empty: the entry is of no particular account
    metrics: list[str] = []
    subject: str = ""  # such as the name of a correction, a load or a key
    reason: str = ""
    error: WireError | None = None  # why the operation has failed
    done: int = 0  # of `total` units of work
    total: int = 0
    waits_for: str = ""  # a sentence; "": the operation makes progress
    heartbeats: int = 0  # grows about once a second while the operation makes progress


class AuditList(Call, ManyRows, frozen=True, tag="audit_list"):
    """Ask for a page of the audit log, the newest entry first. The answer is an AuditPage."""

    account_id: int | None = None
    key: Text | None = None
    only_running: bool = False
    before: tuple[int, Text] | None = None  # only entries with a lower `requested_ns` and `name`
    limit: int = 100

    rule = Rule(Right.MANAGE, Right.ADMIN, metrics=Metrics.UNCHECKED)

    def _check_accounts(self, permissions: Permissions) -> None:
        check_accounts(permissions, [] if self.account_id is None else [self.account_id])


class AuditPage(Message, frozen=True):
    """Entries of the audit log."""

    entries: list[AuditEntry]
    names: dict[int, str] = {}  # of the entries' accounts, where they have any
    # `before` of the next page; None: there is none. A page may be short, or empty.
    following: tuple[int, str] | None = None
