"""The tables and collections that hold a ledger's data, each with an undo log for uncommitted records."""
