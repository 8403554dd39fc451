"""`tallymark cluster move`: a cluster's data goes to a new folder with more partitions, while the old cluster serves (ADR 32).

moving        the steps of a move, and how a move that was cut off goes on
following     one old partition is copied and followed
switching     the old cluster is closed, and told to end
old_cluster   connections, which are made anew when a process of the old cluster has died
"""
