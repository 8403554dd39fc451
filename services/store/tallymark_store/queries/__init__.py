"""Executes queries: from cells where possible, and from raw events otherwise.

reads                    the entry point: the queries of one partition
bound_queries            validates a request, and binds it to the fold, the log and the archive
stepped_reads            queries that read raw events, in steps
shared_scans             one scan for the queries of many accounts
deleted_months           refuses what retention has deleted

account_totals           one account's totals
totals_with_parts        the same for a metric with loads or voided events
time_weighted_totals     the same for a time-weighted metric
all_accounts             rankings, lists and sums of all accounts
accounts_with_parts      the same for a metric with loads or voided events
time_weighted_accounts   the same for a time-weighted metric
due_thresholds           which time-weighted totals have reached a threshold
account_rows, row_sums, row_order
                         merge, sum and sort result rows

listed_events            raw events in the form in which they are listed
raw_reads                raw events for corrections

entitlements, estimates  an account's balance of a feature, and its pace
daily_costs              what each day's events drew on a feature
customers, account_slices
                         the list of a feature's customers

scan/                    scans over raw events
"""
