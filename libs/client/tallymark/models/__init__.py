"""Meters the calls of language models, at the HTTP layer of their providers' clients (ADR 54)."""
