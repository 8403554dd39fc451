"""Runs corrections and recounts at the leader of a partition (ADR 28).

    calls                  handles the calls, and keeps long corrections running between calls
    work                   drives one correction, from the selection of events to its last step
    metrics                the metrics that a correction affects
    event_reader           reads raw events for a correction
    selection              selects events, and finds their copies in derived metrics
    plans                  plans the changes to events and to the ledger
    legacy_grants          the changes to features from before recounts
    legacy_caps            hides corrections from before rules version 13 from caps
    settled_events         finds the reservation properties by which caps counted settled usage
    totals, amounts        compute totals with and without a correction; `amounts` for metrics over time
    unsealed_totals        computes an account's totals as if no period were sealed
    postponed_adjustments  adjustments that must wait until their bill line is closed or sealed
    recounts               recounts cells up to the end of the log
    adjustment_lists       lists adjustments, and finds them by id
    month_accounts         lists the accounts that have month records
    ledger_recounts        schedules and runs the recounts of the ledger
    usage_rows             builds the ledger's usage rows from raw events
    event_costs            computes what raw events cost of a feature
    whole_days             reads the cost of whole days from day cells, to avoid scanning their events
    leadership             checks that a store has led a partition throughout a task

A **step** is one log record of a correction. A correction **covers** the events that it voids or amends.
`fold.billing.corrections` holds their state, and `fold.billing.correction_steps` defines their records.
"""
