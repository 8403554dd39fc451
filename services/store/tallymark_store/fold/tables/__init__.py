"""The in-memory tables of totals: their row layouts, and the arrays and indexes that hold them."""
