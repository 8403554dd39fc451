"""A stand-in for Stripe, for `tallymark stripe-stand-in` and for tests.

The stand-in is written from Stripe's documentation and the types of Stripe's library. It is the measure for
the product's periods, so it imports none of their code.
"""
