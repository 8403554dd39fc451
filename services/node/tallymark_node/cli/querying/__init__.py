"""The commands that read usage: totals, events and alerts."""
