/* Deliberate defects, for tests of the tests: each breaks a rule of the core, and the simulator has to
 * notice.
 *
 * A build with TM_HAS_DEFECTS has a variable that switches one of them on. All other builds have neither
 * defects nor code for them.
 */
#ifndef TM_DEFECTS_H
#define TM_DEFECTS_H

#include "api/common.h"

/* The comments name the broken rules. Python reads the list. */
enum {
    DEFECT_FOLD_AGAIN = 1,      /* a fold that stopped goes on with the first event that isn't folded */
    DEFECT_OLDEST_UNIT = 2,     /* of several files with a group the newest one counts */
    DEFECT_EVICT_CHANGED = 3,   /* a group that has changed since it was copied stays in memory */
    DEFECT_FORGET_CHUNKS = 4,   /* a chunk is remembered for as long as its client may send it again */
    DEFECT_ARCHIVE_REPEATS = 5, /* the archive has accepted events only */
    DEFECT_FIRE_AGAIN = 6,      /* a threshold that doesn't recur fires once */
    DEFECT_SET_BY_ARRIVAL = 7,  /* of several operations on a member of a set the latest one counts */
    DEFECT_MERGE_OLDER = 8,     /* of several copies of a group a merge takes the newest one */
};

#ifdef TM_HAS_DEFECTS
extern TM_QUICK int64_t tm_defect; /* the defect that is switched on, 0 for none */
#define HAS_DEFECT(defect) (tm_defect == (defect))
#else
#define HAS_DEFECT(defect) false
#endif

#endif
