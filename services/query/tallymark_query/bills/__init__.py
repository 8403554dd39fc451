"""Bills: the one answer to what an account is billed for one of its periods (ADR 36).

calls         the calls, and who may see what
reader        the bills of a store's answer, with joined accounts and adjustments
joined_lines  the lines of accounts that joins concern
differences   an adjustment: the line as it would be now, less the closed line, less earlier adjustments
reviews       finding the adjustments that are due
senders       the part of an adjustment that a sender reports
surroundings  joins, operations and senders, from the coordinator
closing       the steps that close a month
"""
