"""One reader for each file format. Every reader returns rows of text."""
