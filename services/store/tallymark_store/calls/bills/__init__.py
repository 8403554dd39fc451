"""Reads and stores bill data at a leader on behalf of the query service, which owns bills (ADR 36).

calls         the call handlers, and the changes that they write
pages         the bills of given accounts, or of a page of accounts
layouts       which lines a query covers for an account, and their time ranges
usage_lines   the totals of these lines
cell_lines    those that cells have, without a query
adjustments   an account's adjustments, and its last closed bill
"""
