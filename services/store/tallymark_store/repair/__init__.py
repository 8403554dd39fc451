"""Repairs the damaged files of a stopped store, for `tallymark check data --repair`."""
