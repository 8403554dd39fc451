"""Lives through years of a subscription business on the test clock, and measures what its past costs.

business       the customers, their usage, and what their bills must say
server         the server under test, and readings of its process
measurements   the figures that are taken after a month
run            the command: `python -m tallymark_bench.years.run --help`
"""
