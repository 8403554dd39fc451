/* Lists the fuzz targets, and manages the memory of a run. */
#include <stdio.h>

#include "fuzz.h"

static void **capacities;
static size_t room_count;
static size_t rooms_max;

void *allocate(int64_t count, size_t size) {
    must(count >= 0);
    if (room_count == rooms_max) {
        rooms_max += 1024;
        void **more = (void **)realloc((void *)capacities, rooms_max * sizeof *capacities);
        must(more != NULL);
        capacities = more;
    }
    void *made = calloc((size_t)count, size);
    must(made != NULL);
    capacities[room_count++] = made;
    return made;
}

uint64_t run_target(const fuzz_target *target, const uint8_t *data, int64_t size) {
    uint8_t *copy = allocate(size, 1);
    copy_bytes(copy, data, size);
    uint64_t digest = target->run(copy, size);
    while (room_count > 0) free(capacities[--room_count]);
    return digest;
}

void fail(const char *condition, const char *file, int line) {
    (void)fprintf(stderr, "%s:%d: this must hold: %s\n", file, line, condition);
    abort();
}

const fuzz_target *target_at(int number) {
    static const fuzz_target *const targets[] = {
        &CHUNKS, &PAYLOADS, &RECORDS, &ARCHIVE_TEXTS, &ID_FILES, &CELL_FILES, &DIMENSION_FILES, &SNAPSHOTS};
    return number < (int)(sizeof targets / sizeof *targets) ? targets[number] : NULL;
}

const fuzz_target *find_target(const char *name) {
    for (int number = 0;; number++) {
        const fuzz_target *target = target_at(number);
        if (!target || strcmp(target->name, name) == 0) return target;
    }
}
