"""The subcommands of `tallymark`, in subpackages by subject. `tree` assembles them.

These modules import click and each other at the top, and everything else inside the commands. As a result,
`--help` and the client commands start quickly and never load the native core.
"""
