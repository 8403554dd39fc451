"""A partition's alert records, and their positions."""
