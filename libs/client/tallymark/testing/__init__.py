"""A real, empty Tallymark server with a test clock, for your own tests.

With pytest, use the fixture `tallymark_server`. With any other runner, use `Server` as a context manager.
"""

from tallymark.testing.server import Server

__all__ = ["Server"]
