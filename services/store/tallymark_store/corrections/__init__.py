"""Runs corrections at the leader of a partition (ADR 28).

    calls             handles the calls, and keeps long work running between them
    adjustment_lists  lists adjustments, and finds them by id; `month_accounts` lists the accounts with month
                      records
    work              drives a correction from the selection of events to the last step
    event_reader      reads raw events for a correction
    selection         which events a correction selects, and which events of derived metrics belong to them
    plans             what changes in events and grants
    totals, amounts   the totals with and without the correction; the same for metrics over time
    unsealed          an account's totals as if no period were sealed
    awaited_lines     sealed corrections that wait for the end of their bill's line
    recounts          recounts cells up to the end of the log
    metrics           the metrics that a correction affects
    ledger_recounts   recounts the ledger; `usage_rows` measures raw events for it, and `event_costs` prices
                      them
    whole_days        the days of a measurement that cells have

`fold.corrections` holds the state, and `fold.correction_steps` defines the records.
"""
