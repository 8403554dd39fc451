"""The native core: C code that processes event columns and updates the state derived from them.

`native/tallymark_core.h` declares its interface, and `library` loads it.
"""


class CoreMissingError(ImportError):
    """The native library is missing, or doesn't match its headers; the message says what to do."""
