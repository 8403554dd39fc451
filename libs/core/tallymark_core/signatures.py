"""Runtime placeholder for `signatures.pyi`, which gives mypy the types of the core's functions.

`make signatures` generates that stub.
"""


class Signatures:
    """Has a function for each prototype of the core's header, once the library is loaded."""
