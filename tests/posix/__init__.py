"""The product without what only Linux has."""
