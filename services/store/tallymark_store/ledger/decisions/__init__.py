"""Decides which LEDGER record the leader writes for a call or a periodic check."""
