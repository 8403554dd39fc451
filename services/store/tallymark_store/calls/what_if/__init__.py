"""Replays the last months of a plan's accounts under another plan, with the code of recounts (ADR 56).

The plan that is tried is the **draft**. Nothing here changes the ledger.

    drafts               builds the ledger as it would be if an account had the draft
    outcomes             replays an account's usage rows in such a ledger, or in the real ledger
    single_allowances    a fast path without a replay, for accounts with one monthly allowance
    days                 finds the day on which an amount was used up
    caps                 counts daily usage against the draft's caps
    accounts             compares one account's real outcome with its outcome under the draft
    calls                selects the accounts, and replays them in time slices
"""
