"""The commands that correct usage: voids, amendments and loads."""
