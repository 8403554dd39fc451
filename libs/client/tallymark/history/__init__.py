"""Calls about stored events: bills, explanations, corrections, adjustments, statements and backfills."""
