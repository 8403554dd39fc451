"""What a leader reads and stores of bills for the query service, which owns them (ADR 36).

calls         the calls, and the changes that they write
pages         the bills of some accounts, or of a page
layouts       which lines a question has for an account, and their ranges
usage_lines   the totals of these lines
adjustments   an account's adjustments, and its last closed bill
"""
