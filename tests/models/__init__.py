"""Metered calls of language models, through the providers' own client libraries."""
