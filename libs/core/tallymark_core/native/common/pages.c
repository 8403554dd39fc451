/* Loads pages of memory-mapped files before they are needed. */
#define _DEFAULT_SOURCE /* NOLINT(bugprone-reserved-identifier,cert-dcl37-c,cert-dcl51-cpp) */

#include "common/pages.h"

#include <sys/mman.h>
#include <unistd.h>

bool are_pages_loaded(const uint8_t *bytes, int64_t length) {
    size_t into_page = (uintptr_t)bytes % (uintptr_t)sysconf(_SC_PAGESIZE);
    uint8_t states[2] = {1, 1};
    if (length && mincore((void *)(bytes - into_page), into_page + (size_t)length, (void *)states) != 0)
        return true; /* the system can't tell */
    return states[0] & states[1] & 1;
}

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
