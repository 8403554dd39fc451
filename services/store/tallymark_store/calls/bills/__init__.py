"""Reads and stores bill data at a leader on behalf of the query service, which owns bills (ADR 36).

    calls            the call handlers, and the changes that they write
    pages            reads the bills of given accounts, or of a page of accounts
    page_accounts    finds the accounts of a page
    damaged_accounts leaves out the accounts whose bills need a damaged file
    layouts          determines the lines of an account's bills, and their time ranges
    usage_lines      computes the totals of these lines
    cell_lines       the fast path of `usage_lines`: reads a line directly from cells
    stored_bills     reads closed bills and their adjustments from month records
    legacy_shedding  moves closed bills from before rules version 13 to month records

A **closing** closes the bills of a month. A **review** compares closed bills with what they would be now, and
creates adjustments.
"""
