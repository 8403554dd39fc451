"""Parses the text of single cells: encodings, numbers and times."""
