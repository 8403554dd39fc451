"""Saves what a folder has and its bucket lacks, after another server has taken the bucket.

rolled_back    the reverse: exports what the bucket has after a restored moment
export         writes the events as an outbox, lists the other changes, and says how to load them
folder_events  reads the events of a stopped store, from its archive and its log
retries        finds the chunks that clients have retried at the other server
fork           finds where the folder's history leaves the bucket's
"""
