/* Fuzz targets of the native core: each takes bytes as the product takes them from a network or a disk, and
 * makes the calls that the product makes with them.
 *
 * Sanitizers watch every access, so every array has exactly the room that the product gives it. `must` states
 * what holds for any input. A run ends with a digest of all answers, which is the same on every machine.
 */
#ifndef TM_FUZZ_H
#define TM_FUZZ_H

#include <stdlib.h>

#include "tallymark_core.h"

typedef struct {
    const char *name; /* also that of the corpus's folder */
    uint64_t (*run)(const uint8_t *data, int64_t size);
    void (*repair)(uint8_t *data,
        int64_t size); /* mends fields that nearly every mutation breaks; NULL: there are none */
} fuzz_target;

extern const fuzz_target CHUNKS, PAYLOADS, RECORDS, ARCHIVE_TEXTS, ID_FILES, CELL_FILES, SNAPSHOTS;

/* Return the target of a name, NULL if there is none; and the `number`-th one, NULL behind the last one. */
const fuzz_target *find_target(const char *name);
const fuzz_target *target_at(int number);

/* Run a target with a copy of the input that ends where the allocation ends. */
uint64_t run_target(const fuzz_target *target, const uint8_t *data, int64_t size);

/* Return an array of zeros, which lasts until the run ends. */
void *room(int64_t count, size_t size);

_Noreturn void fail(const char *condition, const char *file, int line);
#define must(condition) ((condition) ? (void)0 : fail(#condition, __FILE__, __LINE__))

static inline uint64_t join(uint64_t digest, uint64_t word) {
    return mix64(digest ^ word) + TM_GOLDEN;
}

static inline uint64_t join_bytes(uint64_t digest, const void *bytes, int64_t length) {
    return join(digest, hash_bytes(bytes, length, digest));
}

#endif
