"""The text of single cells: encodings, numbers and times."""
