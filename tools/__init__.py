"""Programs for developing Tallymark. They aren't installed with it."""
