/* The interface of Tallymark's native core, which does all per-event work on columns of events.
 *
 * Each header below declares one subject; the source files are in the folders next to `api`. Python parses
 * these headers in this order (`header.py`), so a struct must be defined before it is used.
 *
 * Structs overlay arrays that Python owns. Their fields are 64 bits wide unless declared otherwise. If
 * checkpoints store an array, the order of its struct's fields is part of the on-disk format.
 *
 * A function returns a status or a count, never aborts, never grows a table, and has no global state. When it
 * runs out of space, it returns the position at which to resume; Python grows the table and calls it again.
 * Bytes from a network or a disk are validated before they are read. Read-only functions take const state and
 * may run in several threads at once, but each thread needs its own `tm_schemas.cache`.
 *
 * Each exported function has one of three calling conventions:
 *
 * - TM_QUICK: takes microseconds, and holds the GIL.
 * - TM_LONG: releases the GIL.
 * - TM_DIRECT: like TM_QUICK, but Python passes pointers as `bytes` or as integer addresses. These functions
 *   run for every message, and taking an array's address would cost as much as the call itself. */
#ifndef TALLYMARK_CORE_H
#define TALLYMARK_CORE_H

#include "api/common.h"     /* limits, format constants, hashes, the hash index */
#include "api/chunks.h"     /* validating chunks and payloads, and splitting them by partition */
#include "api/metrics.h"    /* metric definitions, billing periods, billing days */
#include "api/judge.h"      /* verdicts, and deduplication of event ids and chunks */
#include "api/dimensions.h" /* dimension values and their combinations */
#include "api/fold.h"       /* cells, sets and thresholds */
#include "api/cell_files.h" /* spilling cells to files, and reloading them */
#include "api/ledger.h"     /* grants, monthly usage, overage and alerts of features */
#include "api/caps.h"       /* counting and enforcing caps */
#include "api/costs.h"      /* the costs of days, and sums of spend */
#include "api/queries.h"    /* totals from cells, balances, estimates */
#include "api/scans.h"      /* scans over raw events in the log and the archive */
#include "api/archive.h"    /* converting and sorting events for the archive */
#include "api/uploads.h"    /* hashing the rows of usage files, measuring request bodies */

#endif
