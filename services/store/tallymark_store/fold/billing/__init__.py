"""Closed bills, and the corrections and late changes that can make a closed bill or a level out of date."""
