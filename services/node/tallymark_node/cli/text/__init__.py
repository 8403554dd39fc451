"""Amounts, allowances, caps and rates as text, for the options and the output of several commands."""
