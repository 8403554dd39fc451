"""Keeps the accounts whose bills need a damaged file from holding up the bills of other accounts.

A late event or a backdated change may reach a month file before anybody knows of its damage. The account then
can't be recounted or reviewed, so its open bills would be wrong. Lists, reviews and closings name the account
as unanswered, and go on. Once the file is lost, the account's recounts and reviews go on without it.
"""

from __future__ import annotations

from typing import NamedTuple

from tallymark_protocol.messages import BillsRead, View
from tallymark_store.engine.store import Store
from tallymark_store.immutable_files import FileDamagedError
from tallymark_store.partition.partition import Partition
from tallymark_store.replicas.damage import refuse_damaged


class DamagedAccounts(NamedTuple):
    """The accounts of one read of bills that need a damaged file."""

    store: Store
    partition: Partition
    read: BillsRead
    unrecounted: dict[int, FileDamagedError]
    unreviewed: dict[int, FileDamagedError]  # kept from one read to the next

    def check(self, account: int) -> None:
        """Raise FileDamagedError if the present lines or the adjustments of an account aren't known."""
        error = self.unreviewed.get(account)
        if error is not None and error.file_name not in self.partition.damaged_files:
            del self.unreviewed[account]
            error = None
        if self.read.view >= View.REVIEW or self.read.asked.by_line:
            error = None  # these reads need no new adjustments
        if (error := self.unrecounted.get(account, error)) is not None:
            raise error.with_traceback(None)

    def leave_out(self, account: int, error: FileDamagedError) -> bool:
        """Return whether the read may go on without an account. Raises as `refuse_damaged`."""
        view = self.read.view
        if view is View.JOINED or (view is View.SHOWN and self.read.accounts is not None):
            return False
        refuse_damaged(self.store, self.partition, error)
        if view is View.REVIEW and not (
            error.is_lost and self.store.control_records.may_go_without(self.partition)
        ):
            self.unreviewed[account] = error
        return True
