"""The subcommands of `tallymark`, in subpackages by subject. `tree` assembles them.

The modules that `tree` loads import only click, each other and a few small modules of the protocol at the
top. They import the SDK, the documents and the servers inside the commands. As a result, `--help` and the
client commands start quickly and never load the native core.
"""
