"""The bytes of a file: decompression, size limits, and blocks of whole rows."""
