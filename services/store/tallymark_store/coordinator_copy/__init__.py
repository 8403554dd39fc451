"""The store's copy of the coordinator's records, and the store's part in a recovery (ADR 43)."""
