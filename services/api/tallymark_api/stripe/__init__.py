"""Keeps subscriptions and credit packs equal to Stripe's.

Only `library` imports Stripe's library, and only if a key is set.
"""
