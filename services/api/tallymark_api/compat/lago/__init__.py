"""Lago-compatible routes: events, billable metrics and current usage."""
