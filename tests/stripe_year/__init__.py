"""Customers live for months at the stand-in for Stripe, and a server follows them.

`python -m tests.stripe_year.run` has the options.
"""
