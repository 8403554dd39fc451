"""Replays an account's usage in event time, and computes results from such replays. Read-only."""
