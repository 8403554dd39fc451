"""Recovery of a lost coordinator, from the stores' copies of its records and from their logs (ADR 43)."""
