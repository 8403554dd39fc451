"""The roll-forward: how the paid credits of all accounts have changed in a calendar month, in money (ADR 83).

purchases  turns the credits of a paid grant into money, wherever joins have moved them
months     an account's month, with the corrections of its final months
reader     reads the months of a page of accounts from the stores
calls      handles the calls
"""
