"""Lints JavaScript, and checks the types of its source. `make check` runs it."""
