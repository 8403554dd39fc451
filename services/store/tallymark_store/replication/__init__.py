"""Replication of partitions: the pure state machine, and its driver. See docs/internals/replication.md."""
