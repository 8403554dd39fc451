/* Loads pages of memory-mapped files before they are needed. */
#define _POSIX_C_SOURCE 200112L /* NOLINT(bugprone-reserved-identifier,cert-dcl37-c,cert-dcl51-cpp) */

#include <sys/mman.h>

#include "api/common.h"

void tm_load_pages(const uint8_t *const *pages, int64_t count, int64_t page_bytes) {
    /* `posix_madvise` lets the disk read all pages concurrently: three times as fast as page faults. */
    for (int64_t first = 0, end = 0; first < count; first = end) {
        end++;
        while (end < count && (uintptr_t)pages[end] == (uintptr_t)pages[end - 1] + (uintptr_t)page_bytes)
            end++;
        (void)posix_madvise((void *)pages[first], (size_t)((end - first) * page_bytes), POSIX_MADV_WILLNEED);
    }
    for (int64_t i = 0; i < count; i++) (void)*(const volatile uint8_t *)pages[i];
}
