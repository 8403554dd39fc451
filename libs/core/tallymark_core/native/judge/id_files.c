/* Looks up event ids in the files to which they were spilled, and merges such files.
 *
 * A file's entries are `tm_id` structs whose stamp is the plain offset. They are sorted by the low half of
 * the key, in blocks of ID_BLOCK_ENTRIES. A file has only the newest entry of each key. The origin of a
 * renewal (see event_ids.c) is next to its entry.
 *
 * Each file has a blocked Bloom filter with lines of 512 bits. The low half of a key selects the line, so
 * building the filter in file order writes sequentially. The high half selects seven bits in the line; the
 * ID_ORIGIN bit isn't used for that. */
#include "api/judge.h"

enum { LINE_WORDS = 8, HASHES = 7, AHEAD = 16 /* prefetch distance, in events */ };

static inline const uint64_t *bloom_filter_line(const uint64_t *filter, uint64_t lines, uint64_t lo) {
    return filter + (((lo >> 32) * lines) >> 32) * LINE_WORDS;
}

void tm_fill_id_filter(uint64_t *filter, int64_t words, const tm_id *entries, int64_t count) {
    for (int64_t i = 0; i < count; i++) {
        uint64_t *line = (uint64_t *)bloom_filter_line(filter, (uint64_t)(words / LINE_WORDS), entries[i].lo);
        uint64_t rest = entries[i].hi;
        for (int k = 0; k < HASHES; k++, rest >>= 9) line[(rest & 511) >> 6] |= 1ull << (rest & 63);
    }
}

int64_t tm_pass_id_filter(const uint64_t *filter, int64_t words, const uint64_t *keys_lo,
    const uint64_t *keys_hi, const uint8_t *wants, int64_t count, int64_t *chosen) {
    uint64_t lines = (uint64_t)(words / LINE_WORDS);
    int64_t chosen_count = 0;
    for (int64_t j = 0; j < min_i64(AHEAD, count); j++)
        TM_PREFETCH(bloom_filter_line(filter, lines, keys_lo[j]));
    for (int64_t i = 0; i < count; i++) {
        if (i + AHEAD < count) TM_PREFETCH(bloom_filter_line(filter, lines, keys_lo[i + AHEAD]));
        if (!wants[i]) continue;
        const uint64_t *line = bloom_filter_line(filter, lines, keys_lo[i]);
        uint64_t rest = keys_hi[i];
        int k = 0;
        while (k < HASHES && ((line[(rest & 511) >> 6] >> (rest & 63)) & 1)) {
            rest >>= 9;
            k++;
        }
        if (k == HASHES) chosen[chosen_count++] = i;
    }
    return chosen_count;
}

void tm_locate_ids(const uint64_t *fences, int64_t fence_count, const uint64_t *keys_lo,
    const int64_t *chosen, int64_t chosen_count, int64_t *blocks) {
    for (int64_t c = 0; c < chosen_count; c++) {
        /* Keys are nearly uniform, so guess the position by interpolation, then search exponentially. */
        uint64_t lo = keys_lo[chosen[c]];
        int64_t guess = (int64_t)(((lo >> 32) * (uint64_t)fence_count) >> 32);
        int64_t low, high, step = 1;
        if (fences[guess] < lo) {
            low = high = guess + 1;
            while (high < fence_count && fences[high] < lo) {
                low = high + 1;
                high += step;
                step += step;
            }
            high = min_i64(high, fence_count);
        } else {
            high = guess;
            low = high - 1;
            while (low >= 0 && fences[low] >= lo) {
                high = low;
                low -= step;
                step += step;
            }
            low = max_i64(low + 1, 0);
        }
        while (low < high) {
            int64_t middle = (low + high) >> 1;
            if (fences[middle] < lo)
                low = middle + 1;
            else
                high = middle;
        }
        /* `low` is the first block that starts at or above the key, but the block before may hold the key. */
        blocks[c] = max_i64(low - 1, 0);
    }
}

/* The result of looking up a key in a file. `offset` is -1 if the file has no unexpired entry of the key. */
typedef struct {
    int64_t offset;
    uint64_t fingerprint;
    int64_t original;
} id_lookup_result;

/* Look up a key, starting at a block. Return -1 when done, or the number of a block whose checksum the caller
 * must verify first. */
static int64_t look_up_id_in_file(
    const tm_id_file *file, int64_t block, uint64_t lo, uint64_t hi, int64_t floor, id_lookup_result *found) {
    *found = (id_lookup_result){-1, 0, -1};
    if (!file->verified[block]) return block;
    int64_t at = block * ID_BLOCK_ENTRIES;
    int64_t end = min_i64(at + ID_BLOCK_ENTRIES, file->count), high = end;
    while (at < high) {
        int64_t middle = (at + high) >> 1;
        if (file->entries[middle].lo < lo)
            at = middle + 1;
        else
            high = middle;
    }
    int64_t origin_at = -1, origin = -1;
    for (;; at++) {
        if (at == end) {
            block++;
            if (block == file->blocks || file->fences[block] != lo) break;
            if (!file->verified[block]) return block;
            end = min_i64(at + ID_BLOCK_ENTRIES, file->count);
        }
        const tm_id *entry = &file->entries[at];
        if (entry->lo != lo) break;
        int64_t offset = (int64_t)entry->stamp;
        if (offset < floor) continue;
        if (entry->hi == hi) {
            found->offset = offset;
            found->fingerprint = entry->fingerprint;
        } else if (entry->hi == (hi ^ ID_ORIGIN)) {
            origin_at = offset;
            origin = (int64_t)entry->fingerprint;
        }
    }
    found->original = origin_at == found->offset ? origin : found->offset;
    return -1;
}

int64_t tm_judge_ids_in_file(const tm_id_file *file, const int64_t *blocks, const uint64_t *keys_lo,
    const uint64_t *keys_hi, uint64_t *fingerprints, uint8_t *wants, const int64_t *chosen, int64_t begin,
    int64_t chosen_count, int64_t floor_offset, uint8_t *verdicts, int64_t *originals, int64_t *unverified) {
    for (int64_t c = begin; c < chosen_count; c++) {
        int64_t i = chosen[c];
        id_lookup_result found;
        *unverified = look_up_id_in_file(file, blocks[c], keys_lo[i], keys_hi[i], floor_offset, &found);
        if (*unverified >= 0) return c;
        if (found.offset < 0) continue;
        verdicts[i] = found.fingerprint == fingerprints[i] ? DUPLICATE : CONFLICT;
        fingerprints[i] = found.fingerprint;
        originals[i] = found.original;
        wants[i] = 0;
    }
    *unverified = -1;
    return chosen_count;
}

int64_t tm_merge_ids(const tm_id *source, int64_t *heads, const int64_t *ends, int64_t runs,
    int64_t floor_offset, tm_id *out) {
    int64_t done = 0;
    for (;;) {
        int64_t best = -1;
        for (int64_t r = 0; r < runs; r++)
            if (heads[r] < ends[r] && (best < 0 || source[heads[r]].lo < source[heads[best]].lo)) best = r;
        if (best < 0) return done;
        const tm_id *entry = &source[heads[best]++];
        if (entry->stamp < (uint64_t)floor_offset) continue;
        int64_t same = done - 1;
        while (same >= 0 && out[same].lo == entry->lo && out[same].hi != entry->hi) same--;
        if (same >= 0 && out[same].lo == entry->lo) {
            if (out[same].stamp < entry->stamp) out[same] = *entry;
        } else {
            out[done++] = *entry;
        }
    }
}

bool tm_has_renewed_ids(const tm_id *entries, int64_t count) {
    for (int64_t i = 1; i < count; i++)
        if (entries[i].lo == entries[i - 1].lo) return true;
    return false;
}
