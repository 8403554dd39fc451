"""Request processing before the handler runs: origin and permission checks, validation, and idempotency keys."""
