"""Calls about stored events: bills, explanations of totals, corrections, adjustments, statements and backfills."""
