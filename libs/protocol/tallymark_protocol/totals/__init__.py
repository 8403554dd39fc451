"""Arithmetic on query results: sums over accounts, over loads, and the lines of bills."""
