/* The pages of memory-mapped files. */
#ifndef TM_PAGES_H
#define TM_PAGES_H

#include "api/common.h"

/* Whether at most a page's worth of mapped bytes can be read without waiting for the disk. */
bool are_pages_loaded(const uint8_t *bytes, int64_t length);

#endif
