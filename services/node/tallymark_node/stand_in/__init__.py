"""A stand-in for Stripe: `tallymark subscriptions stripe-stand-in`, and the tests of the follower and the senders.

The stand-in is written from Stripe's documentation and the types of Stripe's library. It is the measure for
the product's periods, so it imports none of their code.
"""
