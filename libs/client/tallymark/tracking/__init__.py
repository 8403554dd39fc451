"""`track`: queues events at once, in memory or in an outbox, and stores them in the background (ADR 39)."""
