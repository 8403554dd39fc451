"""The commands of `tallymark check` that recount totals from raw events, or compare totals with a file."""
