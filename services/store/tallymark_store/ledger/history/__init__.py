"""The history of an account's balance in a billing month (ADR 70). Nothing here changes the ledger."""
