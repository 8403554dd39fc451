"""The commands about accounts: their subscriptions, grants, caps, entitlements, joins and erasures."""
