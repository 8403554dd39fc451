"""The HTTP/1.1 server of the API, of the telemetry endpoint and of the stand-in for Stripe.

`server` listens, `connection` runs a client's requests, and `request_parser` bounds what a client can make
the process buffer. The server knows no routes, keys or document formats: its user supplies `Handlers`.
"""
