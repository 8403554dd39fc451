"""Measures a store's memory and disk, forecasts when they run out, and restricts a full store (ADR 51).

memory_use      counts the memory of all state, by kind
disk_use        counts the bytes of files, by kind
samples         one measurement a day, and the file that keeps them
forecast        derives the daily growth from the samples
rules           turns the figures into restrictions and warnings
watch           measures periodically, sets the spilling budgets, and restricts the led partitions
known_accounts  finds the accounts that a partition already has
"""
