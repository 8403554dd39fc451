"""Reads and prices the calls of language models."""
