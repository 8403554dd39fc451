"""Queries for usage, events and alerts, and subscriptions to new alerts."""
