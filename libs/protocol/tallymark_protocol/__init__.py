"""The Tallymark protocol: pure types, limits, formats and period arithmetic.

Nothing in this package touches a clock, a socket, a disk or an event loop. The modules that the SDK imports
(`limits`, `errors`, `model`, `periods`, `chunks.events`, `messages`, `wire`) need only msgspec and
google-crc32c. `chunks.payload` needs numpy and the native core, and only the services import it.
"""
