"""`tallymark cluster move`: copies a running cluster into a new folder with more partitions (ADR 32).

    steps         the steps of a move, and how an interrupted move resumes
    follower      copies one old partition and follows its log
    switch        closes the old cluster and tells it to exit
    old_cluster   connections to the old cluster, which reconnect when one of its processes dies

The **switch** is the short time in which the old cluster is **closed**: it refuses calls.
"""
