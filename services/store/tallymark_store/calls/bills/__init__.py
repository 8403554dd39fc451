"""Reads and stores bill data at a leader on behalf of the query service, which owns bills (ADR 36).

calls          the call handlers, and the changes that they write
pages          the bills of given accounts, or of a page of accounts
page_accounts  which accounts a page has
layouts        which lines a query covers for an account, and their time ranges
usage_lines    the totals of these lines
cell_lines     those that cells have, without a query
stored_bills   closed bills and their adjustments, from month records
shedding       turns what rules 12 have kept in memory into month records
"""
