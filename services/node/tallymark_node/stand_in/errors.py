"""The stand-in's refusal of a request (https://docs.stripe.com/api/errors)."""

from __future__ import annotations


class RefusalError(Exception):
    """A response with a status of 4xx.

    Attributes:
        body: the response's JSON document.
    """

    def __init__(self, status: int, message: str, **fields: str) -> None:
        super().__init__(message)
        self.status = status
        self.body = {"error": {"type": "invalid_request_error", "message": message, **fields}}
