"""Replays of an account's usage in event time, and all that is computed from a replay. Read-only."""
