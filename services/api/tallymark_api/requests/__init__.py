"""Helpers shared by route handlers: the request, its body, cursors, caches and large responses."""
