"""What happens to a request before its handler runs: origin and permission checks, validation, and idempotency keys."""
