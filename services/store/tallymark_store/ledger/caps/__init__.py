"""Caps: limits on how fast an account, or one of its members, uses a feature.

sources   which caps hold for an account
counter   judges and counts usage
tables    the caps as rows for the core; `counts` holds what was counted
"""
