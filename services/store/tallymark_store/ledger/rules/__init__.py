"""The rules of subscriptions and allowances, as pure functions that know no log, no row and no offset.

facts         what calls have said about a subscription
timelines     derives the `phases` of a subscription from its facts
terms         the months and years that count from an anchor
downgrades    which changes wait for the end of the term
proration     the allowance of the month in which a subscription changes
plan_grants   derives an account's grants of a feature from its phases
rollover      what a month leaves to the next one
draw_order    which amount usage draws on first
"""
