/* Runs the fuzz targets without libFuzzer, for machines that have only a C compiler.
 *
 * - `fuzz CORPUS` runs every input of the corpus, and prints a digest of each result.
 * - `fuzz CORPUS TARGET RUNS SEED LAST` runs mutations of a target's inputs. The seed determines them.
 *
 * The file LAST holds the current input, so after a crash it is the input that caused it. */
#include <dirent.h>
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>

#include "fuzz.h"

enum { INPUT_MAX = 1 << 16, INPUTS_MAX = 1024, PATH_BYTES = 4096 };

typedef struct {
    char name[256];
    uint8_t *data;
    int64_t size;
} input;

typedef struct {
    input inputs[INPUTS_MAX];
    int64_t count;
} corpus;

static void end_early(const char *why, const char *what) {
    (void)fprintf(stderr, "%s: %s\n", why, what);
    exit(2);
}

static input read_input(const char *folder, const char *name) {
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/%s", folder, name);
    input read = {.data = malloc(INPUT_MAX)};
    FILE *file = fopen(path, "rb");
    if (!file || !read.data) end_early("can't read", path);
    read.size = (int64_t)fread(read.data, 1, INPUT_MAX, file);
    (void)fclose(file);
    (void)snprintf(read.name, sizeof read.name, "%s", name);
    return read;
}

/* Read a target's inputs, sorted by name. */
static void read_corpus(const char *folder, const fuzz_target *target, corpus *to) {
    char path[PATH_BYTES];
    (void)snprintf(path, sizeof path, "%s/%s", folder, target->name);
    struct dirent **entries;
    int count = scandir(path, &entries, NULL, alphasort);
    if (count < 0) end_early("there is no folder", path);
    to->count = 0;
    for (int i = 0; i < count; i++) {
        if (entries[i]->d_name[0] != '.' && to->count < INPUTS_MAX)
            to->inputs[to->count++] = read_input(path, entries[i]->d_name);
        free(entries[i]);
    }
    free((void *)entries);
    if (to->count == 0) end_early("there are no inputs in", path);
}

static void release_corpus(const corpus *from) {
    for (int64_t i = 0; i < from->count; i++) free(from->inputs[i].data);
}

/* ---------------------------------------------------------------- mutations */

static uint64_t random_state;

/* Return a random number below `end`. */
static int64_t draw(int64_t end) {
    random_state += TM_GOLDEN;
    return (int64_t)(mix64(random_state) % (uint64_t)end);
}

static int64_t draw_number(void) {
    static const int64_t numbers[] = {
        0, 1, 2, 7, 8, 127, 128, 255, 256, 65535, 65536, INT32_MAX, UINT32_MAX, INT64_MAX, INT64_MIN, -1, -2};
    return numbers[draw(sizeof numbers / sizeof *numbers)] + draw(3) - 1;
}

/* Overwrite a random position with a number of 1, 2, 4 or 8 bytes, usually aligned to that width. */
static void put_number(uint8_t *data, int64_t size, uint64_t number) {
    int64_t width = (int64_t)1 << draw(4), at = draw(size);
    if (draw(4) > 0) at -= at % width;
    for (int64_t i = 0; i < width && at + i < size; i++) data[at + i] = (uint8_t)(number >> (8 * i));
}

/* Apply one random mutation to an input. `other` is another input of the corpus. Return the new size. */
static int64_t mutate(uint8_t *data, int64_t size, const input *other) {
    if (size == 0) return 0;
    int64_t at = draw(size), length = 1 + draw(min_i64(size - at, draw(4) == 0 ? size : 16));
    switch (draw(9)) {
        case 0:
        case 1: data[at] ^= (uint8_t)(1 << draw(8)); return size;
        case 2: data[at] = (uint8_t)draw(256); return size;
        case 3: put_number(data, size, (uint64_t)draw_number()); return size;
        case 4:
            put_number(data, size, get_partial_u64(data + at, min_i64(size - at, 4)) + (uint64_t)draw(9) - 4);
            return size;
        case 5: /* copy a part of the input to another position */
            memmove(data + draw(size - length + 1), data + at, (size_t)length);
            return size;
        case 6: /* copy a part of another input to the same position */
            if (at + length <= other->size) memcpy(data + at, other->data + at, (size_t)length);
            return size;
        case 7: memmove(data + at, data + at + length, (size_t)(size - at - length)); return size - length;
        default:
            if (size + length > INPUT_MAX) return size;
            memmove(data + at + length, data + at, (size_t)(size - at));
            return size + length;
    }
}

static void run_mutations(const fuzz_target *target, const corpus *from, int64_t runs, int last) {
    uint8_t *data = malloc(INPUT_MAX);
    if (!data) end_early("no memory for", target->name);
    for (int64_t run = 0; run < runs; run++) {
        const input *seed = &from->inputs[draw(from->count)];
        int64_t size = seed->size;
        memcpy(data, seed->data, (size_t)size);
        for (int64_t changes = 1 + draw(4); changes > 0; changes--)
            size = mutate(data, size, &from->inputs[draw(from->count)]);
        if (target->repair && draw(8) > 0) target->repair(data, size);
        if (pwrite(last, data, (size_t)size, 0) != size || ftruncate(last, size) != 0)
            end_early("can't write the last input of", target->name);
        run_target(target, data, size);
    }
    free(data);
}

int main(int count, char **arguments) {
    if (count != 2 && count != 6) end_early("usage", "fuzz CORPUS [TARGET RUNS SEED LAST]");
    static corpus found;
    if (count == 6) {
        const fuzz_target *target = find_target(arguments[2]);
        if (!target) end_early("there is no target", arguments[2]);
        read_corpus(arguments[1], target, &found);
        random_state = strtoull(arguments[4], NULL, 10);
        int last = open(arguments[5], O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0644);
        if (last < 0) end_early("can't write", arguments[5]);
        run_mutations(target, &found, strtoll(arguments[3], NULL, 10), last);
        release_corpus(&found);
        return 0;
    }
    const fuzz_target *target;
    for (int number = 0; (target = target_at(number)) != NULL; number++) {
        read_corpus(arguments[1], target, &found);
        for (int64_t i = 0; i < found.count; i++) {
            const input *one = &found.inputs[i];
            unsigned long long digest = run_target(target, one->data, one->size);
            (void)printf("%s/%s %016llx\n", target->name, one->name, digest);
        }
        release_corpus(&found);
    }
    return 0;
}
