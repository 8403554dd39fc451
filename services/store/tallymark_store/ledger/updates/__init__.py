"""Applies log records to a ledger. Every replica runs this code, so it must be deterministic."""
