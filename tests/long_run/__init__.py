"""`make test-long` and `make test-release`: runs that consist of parts, and go on where they were stopped.

`plans` lists the parts, `runner` runs them, and `records` keeps their results by commit.
"""
