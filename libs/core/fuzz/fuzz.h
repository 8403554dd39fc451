/* Fuzz targets of the native core. Each target gets bytes as the product gets them from a network or a disk,
 * and makes the same calls with them.
 *
 * Sanitizers check every memory access, so every array has exactly the size that the product gives it. `must`
 * asserts a property that holds for any input. A run returns a digest of all results, which is the same on
 * every machine. */
#ifndef TM_FUZZ_H
#define TM_FUZZ_H

#include <stdlib.h>

#include "tallymark_core.h"

typedef struct {
    const char *name; /* also the name of its folder in the corpus */
    uint64_t (*run)(const uint8_t *data, int64_t size);
    void (*repair)(uint8_t *data, int64_t size); /* restores fields that most mutations break; may be NULL */
} fuzz_target;

extern const fuzz_target CHUNKS, PAYLOADS, RECORDS, ARCHIVE_TEXTS, ID_FILES, CELL_FILES, DIMENSION_FILES,
    SNAPSHOTS;

/* Look up a target by its name, or by its index. Both functions return NULL if there is no such target. */
const fuzz_target *find_target(const char *name);
const fuzz_target *target_at(int number);

/* Run a target on an exactly sized copy of the input, so that the sanitizer detects reads past its end. */
uint64_t run_target(const fuzz_target *target, const uint8_t *data, int64_t size);

/* Return a zeroed array, which is freed when the run ends. */
void *allocate(int64_t count, size_t size);

_Noreturn void fail(const char *condition, const char *file, int line);
#define must(condition) ((condition) ? (void)0 : fail(#condition, __FILE__, __LINE__))

static inline uint64_t join(uint64_t digest, uint64_t word) {
    return mix64(digest ^ word) + TM_GOLDEN;
}

static inline uint64_t join_bytes(uint64_t digest, const void *bytes, int64_t length) {
    return join(digest, hash_bytes(bytes, length, digest));
}

#endif
