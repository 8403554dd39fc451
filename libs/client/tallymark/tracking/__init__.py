"""`track`: events that are queued in the caller's time, in memory or in an outbox, and stored in the background (ADR 39)."""
