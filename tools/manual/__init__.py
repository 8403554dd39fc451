"""Generates the reference pages from the code (`make docs`), and builds the site (`make site`)."""
