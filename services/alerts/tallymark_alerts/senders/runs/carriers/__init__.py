"""Gives each part of an adjustment one carrier: this sender, or a bill or a document (ADR 82).

division            decides from a line's figures which parts the sender has; pure
line_reports        reads those figures
usage_claims        applies the decision, for a sender of usage
adjustment_claims   settles and reopens adjustments, for a sender of adjustments
"""
