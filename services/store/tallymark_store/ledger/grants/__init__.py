"""Single grants: the events that create them, their windows, their balances, and the rows of plan grants."""
