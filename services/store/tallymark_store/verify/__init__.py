"""Offline verification: checks the files of a stopped store, and recounts its events.

directory        verifies one store's data directory
partition_check  verifies one partition: checkpoint, archive, recount
log_files        verifies the log's segments, byte by byte
archived_files   verifies archive files, on their own and against the log
recount          computes billing period totals from archived events
differences      finds the totals that differ between two states
row_hashes       hashes archived events
overlay_disk     lets recovery run without changing the disk
scratch_files    temporary files for a recount that exceeds memory
findings         the report
advice           what the operator should do about each finding
"""

from tallymark_store.verify.directory import StoreDirectory, verify_store
from tallymark_store.verify.findings import Finding, Report
from tallymark_store.verify.scratch_files import Scratch

__all__ = ["Finding", "Report", "Scratch", "StoreDirectory", "verify_store"]
