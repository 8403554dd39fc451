"""Reads of the totals in a `Fold`, for queries."""
