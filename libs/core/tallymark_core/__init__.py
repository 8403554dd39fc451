"""The native core: C code that processes event columns and updates the state derived from them.

`native/tallymark_core.h` declares its interface, and `library` loads it.
"""


class CoreMissingError(ImportError):
    """There is no native core that fits; the message says what to do."""
