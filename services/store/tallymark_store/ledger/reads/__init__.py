"""Answers queries from a ledger: monthly usage, plan lines, the state of caps, and the coverage of shares."""
