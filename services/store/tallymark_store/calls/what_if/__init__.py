"""Replays the last months of a plan's accounts under another plan, with the functions of a recount (ADR 56). Read-only.

drafts      the ledger as it would be if an account had got the other plan
outcomes    replays an account's usage rows in such a ledger, or in the real one
days        finds the day on which an amount was used up
caps        counts the days' usage against the other plan's caps
accounts    compares the two outcomes of one account
calls       chooses the accounts, and replays them in turns
"""
