"""The calls that enforce usage limits: grants, takes, reservations and entitlements."""
