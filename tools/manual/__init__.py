"""Generates the reference pages that follow from the code (`make docs`), and builds the site (`make site`)."""
