"""Reads the files of a stopped store again, and counts its events again.

directory        one store's folder as a whole
partition_check  one partition: checkpoint, archive, recount
log_files        the segments of the log, byte by byte
archived_files   the files of an archive, by themselves and against the log
recount          totals of billing periods from archived events
differences      which totals of two states differ
row_hashes       hashes of archived events
overlay_disk     a disk that recovery can run on without a change
scratch_room     files for a recount that is larger than memory
findings         what was found
advice           what to do about it
"""

from tallymark_store.verify.directory import StoreDirectory, verify_store
from tallymark_store.verify.findings import Finding, Report
from tallymark_store.verify.scratch_room import Scratch

__all__ = ["Finding", "Report", "Scratch", "StoreDirectory", "verify_store"]
