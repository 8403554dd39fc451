"""Runs the same workload on Tallymark, PostgreSQL and Redis: `tallymark bench --peers`."""
