/* Fuzzes files of event ids, as the judge searches them. Blocks have passed their checksums, but entries are
 * arbitrary. */
#include "fuzz.h"

enum { LINE_WORDS = 8, BITS_PER_ID = 16, UNKNOWN_IDS = 4 };

typedef struct {
    tm_id_file file;
    uint8_t *verified;
    uint64_t *filter;
    int64_t filter_words;
} id_file;

static id_file open_file(const uint8_t *data, int64_t count) {
    int64_t blocks = (count + ID_BLOCK_ENTRIES - 1) / ID_BLOCK_ENTRIES;
    tm_id *entries = allocate(blocks * ID_BLOCK_ENTRIES, sizeof *entries);
    memcpy(entries, data, (size_t)count * sizeof *entries);
    uint64_t *fences = allocate(blocks, sizeof *fences);
    for (int64_t block = 0; block < blocks; block++) fences[block] = entries[block * ID_BLOCK_ENTRIES].lo;
    int64_t lines = (count * BITS_PER_ID + 511) / 512;
    uint64_t *filter = allocate(lines * LINE_WORDS, sizeof *filter);
    tm_fill_id_filter(filter, lines * LINE_WORDS, entries, count);
    uint8_t *verified = allocate(blocks, 1);
    return (id_file){{entries, count, fences, blocks, verified}, verified, filter, lines * LINE_WORDS};
}

static bool is_sorted(const tm_id *entries, int64_t count) {
    for (int64_t i = 1; i < count; i++)
        if (entries[i].lo < entries[i - 1].lo) return false;
    return true;
}

/* Look up all ids of a file, and some that it doesn't contain. If the file is sorted, its ids must be
 * found. */
static uint64_t look_up(const id_file *opened) {
    const tm_id_file *file = &opened->file;
    int64_t n = file->count + UNKNOWN_IDS;
    uint64_t *lo = allocate(n, 8), *hi = allocate(n, 8), *fingerprints = allocate(n, 8);
    uint8_t *wants = allocate(n, 1), *verdicts = allocate(n, 1);
    int64_t *chosen = allocate(n, 8), *originals = allocate(n, 8);
    for (int64_t i = 0; i < n; i++) {
        lo[i] = i < file->count ? file->entries[i].lo : mix64((uint64_t)i);
        hi[i] = i < file->count ? file->entries[i].hi : (uint64_t)i;
        wants[i] = LOOK_UP_AND_REMEMBER;
    }
    int64_t many = tm_pass_id_filter(opened->filter, opened->filter_words, lo, hi, wants, n, chosen);
    must(many >= file->count);
    int64_t *blocks = allocate(many, 8), unverified;
    tm_locate_ids(file->fences, file->blocks, lo, chosen, many, blocks);
    for (int64_t done = 0; done < many;) {
        done = tm_judge_ids_in_file(file, blocks, lo, hi, fingerprints, wants, chosen, done, many, 0,
            verdicts, originals, &unverified);
        if (done == many) break;
        must(unverified >= 0 && unverified < file->blocks && !opened->verified[unverified]);
        opened->verified[unverified] = 1;
    }
    bool is_findable = is_sorted(file->entries, file->count);
    for (int64_t i = 0; i < file->count && is_findable; i++)
        must(wants[i] == 0 || (int64_t)file->entries[i].stamp < 0);
    return join_bytes(join_bytes(0, verdicts, n), originals, 8 * n);
}

/* Merge the two halves of a file, and then two copies of the whole file. */
static uint64_t merge(const tm_id *entries, int64_t count) {
    int64_t heads[] = {0, count / 2}, ends[] = {count / 2, count};
    tm_id *out = allocate(count, sizeof *out);
    int64_t merged = tm_merge_ids(entries, heads, ends, 2, 1, out);
    must(merged <= count && heads[0] == ends[0] && heads[1] == ends[1]);
    uint64_t sums[2] = {0, 0};
    tm_digest_id_entries(out, NULL, merged, 0, INT64_MAX, sums);
    return join(join(sums[0], sums[1]), tm_has_renewed_ids(out, merged));
}

static uint64_t run(const uint8_t *data, int64_t size) {
    int64_t count = size / (int64_t)sizeof(tm_id);
    if (count == 0) return 0;
    id_file opened = open_file(data, count);
    return join(look_up(&opened), merge(opened.file.entries, count));
}

const fuzz_target ID_FILES = {"id_files", run, NULL};
