/* Deliberate defects for mutation testing: each one breaks a rule of the core, and the simulator must detect
 * it.
 *
 * A build with TM_HAS_DEFECTS has a variable that enables one defect. Other builds contain no code for
 * defects. */
#ifndef TM_DEFECTS_H
#define TM_DEFECTS_H

#include "api/common.h"

/* Each comment states the rule that the defect breaks. The simulator parses this list. */
enum {
    DEFECT_FOLD_AGAIN = 1,      /* an interrupted fold resumes at the first event that isn't folded */
    DEFECT_OLDEST_UNIT = 2,     /* if several files contain a cell group, the newest file counts */
    DEFECT_EVICT_CHANGED = 3,   /* a cell group that changed after it was copied stays in memory */
    DEFECT_FORGET_CHUNKS = 4,   /* a chunk is remembered for as long as its client may resend it */
    DEFECT_ARCHIVE_REPEATS = 5, /* the archive contains only accepted events */
    DEFECT_FIRE_AGAIN = 6,      /* a threshold that doesn't recur fires once */
    DEFECT_SET_BY_ARRIVAL = 7,  /* of several operations on one value of a set, the latest counts */
    DEFECT_MERGE_OLDER = 8,     /* a merge of files keeps the newest copy of each cell group */
};

#ifdef TM_HAS_DEFECTS
extern TM_QUICK int64_t tm_defect; /* the enabled defect; 0: none */
#define HAS_DEFECT(defect) (tm_defect == (defect))
#else
#define HAS_DEFECT(defect) false
#endif

#endif
