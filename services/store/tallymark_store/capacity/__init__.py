"""How full a store's memory and disk are, when they will run out, and what the store refuses near its limit (ADR 51).

memory_use    counts the memory of all state, by kind
disk_use      counts the bytes of files, by kind
samples       one measurement a day, and the file that keeps them
forecast      derives the daily growth from the samples
rules         turns the figures into restrictions and warnings
watch         measures, gives the budgets of spilling, and restricts the partitions that the store leads
known_accounts    finds the accounts that a partition has
"""
