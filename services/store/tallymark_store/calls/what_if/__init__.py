"""Replays the last months of a plan's accounts under another plan, with a recount's functions (ADR 56).

Nothing here changes the ledger.

    drafts               the ledger as it would be if an account had got the other plan
    outcomes             replays an account's usage rows in such a ledger, or in the real one
    single_allowances    does without a replay where each month is one interval
    days                 finds the day on which an amount was used up
    caps                 counts the days' usage against the other plan's caps
    accounts             compares the two outcomes of one account
    calls                chooses the accounts, and replays them in turns
"""
