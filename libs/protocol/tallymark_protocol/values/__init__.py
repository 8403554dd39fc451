"""Single values and their canonical forms: decimals, event ids, account names, keys and partition numbers."""
