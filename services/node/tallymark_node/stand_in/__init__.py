"""A stand-in for Stripe: `tallymark subscriptions stripe-stand-in`, and the tests of following Stripe."""
