"""Corrections at the leader of a partition (ADR 28).

    calls        answers the calls, and lets long work go on between them
    work         leads through a correction: from the choice to the last step
    reading      reads raw events for it
    choosing     which events a choice covers, and which events of second metrics belong to them
    plans        what changes: events and grants
    totals       the totals without and with the correction
    recounts     counts cells again, up to the log's end
    metrics      the metrics that a correction concerns

`fold.corrections` has the state, and `fold.correction_steps` the records.
"""
