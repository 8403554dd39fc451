"""The ledger: what the accounts of a partition may still use of each feature, and what they have used.

The **ledger** has one row per grant. Every accepted event of a metric that draws on a feature consumes its
account's grants, in log order. The rows are therefore a function of the log, and identical on every replica.
The ledger is at the same offset as the judge: the end of the log at a leader, and the folded offset elsewhere
(ADR 22). For a feature that tracks monthly usage and overage, it also holds each account's months and alert
thresholds (ADR 27). Any backdated change makes the leader recount the account (ADR 35).

    rules              subscriptions, terms, allowances and rollover, without the log: start here
    records            the content of LEDGER records; `billing_changes`, `subscription_changes` and `reviews`
                       make them
    state              `Ledger`: holds all of this, and hands each log record to the module that applies it
    batches            applies event batches: `voids`, then `grant_changes` and `draws` in the events' order
    subscription_records, billing_records    apply the LEDGER records of subscriptions and of billing days
    metric_uses        which metrics draw on features
    tables             the rows that the core updates, and rolling updates back
    feature_rows       the features as rows for the core; `draw_tables` holds what events cost
    windows            the windows of a grant at an instant; `balances` computes what is left in them
    grant_events       events that create grants
    subscriptions      each account's facts and timelines; `plan_rows` keeps the rows of their grants, and
                       `earlier_timelines` has those without facts
    versions           rates and default allowances by event time; `account_grants` does the same for an
                       account's grants, using `notes`
    usage_rows         the cost of events by interval; `replay` draws them again, starting from the balances
                       in `openings`
    recounts           turns a replay into the record of what has changed
    shedding           which ended months a recount reads and sheds; `starting_points` stay in memory, and
                       `ended_months` reads the rest (ADR 50)
    outlines           what the core needs besides the rows of grants to find the intervals of late events
    given_back         refunds for voided events of features that aren't recounted; `corrected_uses` handles
                       corrected events
    first_billing      aligns an account's rows with its billing day (`fold.billings`)
    months             reads what accounts used in each month
    postings           overage and alerts, which the leader stores as events
    pace_alerts        raises one alert per window for an account that is on course to run out
    suspended_marks    carries alert thresholds over a pause or a trial
    reservations       amounts that are held and can't be taken by other calls
    settlements        events that begin and settle reservations; `reserved_usage` replays those that outlast
                       an amount
    outlasting         what running reservations hold of amounts that have ended
    offers             applies `rules.draw_order` to an account; `tranches` holds its result for the core
    caps               judges and counts usage by caps; `cap_changes` decides what a call changes, and
                       `cap_states` reads the counts
    checkpoint_parts   the ledger in checkpoints and digests
"""

from tallymark_store.ledger.checkpoint_parts import ledger_digest, ledger_parts, restored_ledger
from tallymark_store.ledger.grants.grant_events import key_of
from tallymark_store.ledger.state import Ledger

__all__ = ["Ledger", "key_of", "ledger_digest", "ledger_parts", "restored_ledger"]
