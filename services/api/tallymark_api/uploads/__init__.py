"""Usage files that arrive over HTTP.

Worker processes read them, so that a large file never blocks the server.
"""
