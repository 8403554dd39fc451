"""Bills: the single source of what an account is billed for in a billing period (ADR 36).

calls             handles the calls, and checks what the caller may see
reader            completes the bills in a store's response with joined accounts and adjustments
joined_lines      computes the lines of accounts that are affected by joins
differences       computes an adjustment: the line's current value, minus the closed line, minus earlier
                  adjustments
plan_differences  the same for plan lines
reviews           finds the adjustments that are due
final_lines       reads closed lines and their adjustments for a sender
call_parts        splits closed bills and adjustments into calls that a store accepts
dependencies      reads joins, operations and plans from the coordinator
month_close       the steps that close a month
"""
