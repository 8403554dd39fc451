"""Converts rows of text into events, and skips rows that are not usage."""
