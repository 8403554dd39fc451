"""Admission control: gives each caller a fair part of what all callers of a process use (ADR 42).

| resource | module | when a caller has too much |
|---|---|---|
| connections, and the bytes that they buffer | `connections` | its stalest connection is evicted |
| time on the event loop | `time_slices` | its next read, or the next step of its request, waits |
| requests in progress, and their bytes | `quotas` | its next request is refused |
| slots for long work | `fair_semaphore` | its next request waits behind those of other callers |
| memory for calls with many rows | `large_reads` | its next such call waits likewise |

Every port accepts connections through `listener`. `callers` says who counts as one caller.
"""
