/* Tallymark's native core: everything that touches columns of events and the state that they change.
 *
 * This header is the core's table of contents. Each group below names the file that has it. Structs are laid
 * over arrays that Python owns, so their fields are 64 bits wide unless a comment says otherwise, and their
 * order is part of the formats on disk where a checkpoint holds the array.
 *
 * Rules: a function returns a status or a count, never aborts, grows nothing, and has no global state. Bytes
 * from a network or a disk are validated before anything is read through them. Functions that only read take
 * const state, so that threads may read while others do; `tm_schemas.cache` is scratch, and each thread needs
 * its own.
 *
 * Python reads the prototypes below to learn each function's arguments. TM_QUICK functions take microseconds
 * and keep Python's lock; TM_LONG functions run without it. TM_DIRECT functions are quick, too, and take
 * their pointers as `bytes` and as addresses: every message calls them, and the address of an array costs as
 * much as the call.
 */
#ifndef TALLYMARK_CORE_H
#define TALLYMARK_CORE_H

#include "api/common.h"     /* common */
#include "api/chunks.h"     /* chunks */
#include "api/metrics.h"    /* metrics */
#include "api/judge.h"      /* judge */
#include "api/fold.h"       /* fold */
#include "api/cell_files.h" /* cell_files */
#include "api/ledger.h"     /* ledger */
#include "api/caps.h"       /* caps */
#include "api/queries.h"    /* queries */
#include "api/scans.h"      /* scans */
#include "api/archive.h"    /* archive */
#include "api/uploads.h"    /* uploads */

#endif
