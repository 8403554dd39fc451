"""What the accounts of a partition may still use, and what they have used.

The **ledger** has a row for each grant. Every accepted event of a metric that draws on a feature uses its account's grants up, in
log order. So the rows are a function of the log, and equal on every copy. The ledger stands where the judge does: at a leader at the
log's end, elsewhere at the folded offset (ADR 22). For a feature with books it also has each account's months, and marks (ADR 27).
Whatever reaches into the past has the leader count the account again (ADR 35).

    state              `Ledger`: takes the log's records in
    metric_uses        which metrics draw on features
    tables             the rows that the core changes, and taking changes back
    feature_rows       the features for the core; `draws` has what events cost
    windows            the windows of a grant at an instant; `balances` has what is left in them
    grant_events       events that make grants
    versions           rates and default allowances by event time; `terms` has an account's grants, with the help of `notes`
    usage_rows         what events have cost, by interval; `replay` counts them again, from the balances in `openings` on
    given_back         voided events of features that aren't recounted; `corrected_uses` has corrected ones
    first_billing      moves an account's rows to its billing day (`fold.billings`)
    months             reading what accounts have used in their months
    postings           overage and alerts, which the leader stores as events
    reservations       amounts that nobody else takes
    checkpoint_parts   the ledger in checkpoints and digests
"""

from tallymark_store.partition.ledger.checkpoint_parts import ledger_digest, ledger_parts, restored_ledger
from tallymark_store.partition.ledger.state import Ledger, key_of

__all__ = ["Ledger", "key_of", "ledger_digest", "ledger_parts", "restored_ledger"]
