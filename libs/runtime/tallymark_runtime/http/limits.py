"""Size, count and time limits of HTTP connections."""

from typing import Final

LINE_BYTES_MAX: Final = 8 * 1024  # of a request's first line
HEADERS_MAX: Final = 128  # Envoy and HAProxy pass on 100, and add their own
HEAD_BYTES_MAX: Final = 64 * 1024  # of the first line and all headers; a cookie may fill it
IDLE_SECONDS: Final = 75.0  # a connection without a request, or with half of one, is closed after so long
# How long the rest of a refused body is read, so that its sender gets the response.
LINGER_SECONDS: Final = 2.0
STALL_SECONDS: Final = 10.0  # a client that reads nothing of a response for so long is disconnected
