"""A stand-in for Stripe: `tallymark stripe-stand-in`, and the tests of following Stripe."""
