/* Reports from which header the library was built. The build defines TM_HEADER_DIGEST. */
#include "common/defects.h"

#ifdef TM_HAS_DEFECTS
int64_t tm_defect;
#endif

uint64_t tm_header_digest(void) {
    return TM_HEADER_DIGEST;
}
