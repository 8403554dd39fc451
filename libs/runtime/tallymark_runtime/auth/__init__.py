"""Who a caller is, and whether the caller may make a call."""
