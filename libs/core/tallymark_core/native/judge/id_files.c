/* Lookups in files of event ids, and merges of such files.
 *
 * Entries are `tm_id`, with the offset itself in place of the mark, sorted by the low half of their keys, in
 * blocks of ID_BLOCK_ENTRIES. A file has one entry of each key, the newest. An origin (see event_ids.c) lies
 * beside its entry.
 *
 * A filter has lines of 512 bits. A key's low half gives its line, so a filter that is built in the order of
 * the file is written in order; the high half gives seven bits in the line, and the bit that tells an origin
 * is not among them.
 */
#include "api/judge.h"

enum { LINE_WORDS = 8, HASHES = 7, AHEAD = 16 /* events between a prefetch and its use */ };

static inline const uint64_t *line_of(const uint64_t *filter, uint64_t lines, uint64_t lo) {
    return filter + (((lo >> 32) * lines) >> 32) * LINE_WORDS;
}

void tm_fill_id_filter(uint64_t *filter, int64_t words, const tm_id *entries, int64_t count) {
    for (int64_t i = 0; i < count; i++) {
        uint64_t *line = (uint64_t *)line_of(filter, (uint64_t)(words / LINE_WORDS), entries[i].lo);
        uint64_t rest = entries[i].hi;
        for (int k = 0; k < HASHES; k++, rest >>= 9) line[(rest & 511) >> 6] |= 1ull << (rest & 63);
    }
}

int64_t tm_pass_id_filter(const uint64_t *filter, int64_t words, const uint64_t *keys_lo,
    const uint64_t *keys_hi, const uint8_t *wants, int64_t count, int64_t *chosen) {
    uint64_t lines = (uint64_t)(words / LINE_WORDS);
    int64_t many = 0;
    for (int64_t j = 0; j < min_i64(AHEAD, count); j++) TM_PREFETCH(line_of(filter, lines, keys_lo[j]));
    for (int64_t i = 0; i < count; i++) {
        if (i + AHEAD < count) TM_PREFETCH(line_of(filter, lines, keys_lo[i + AHEAD]));
        if (!wants[i]) continue;
        const uint64_t *line = line_of(filter, lines, keys_lo[i]);
        uint64_t rest = keys_hi[i];
        int k = 0;
        while (k < HASHES && ((line[(rest & 511) >> 6] >> (rest & 63)) & 1)) {
            rest >>= 9;
            k++;
        }
        if (k == HASHES) chosen[many++] = i;
    }
    return many;
}

void tm_locate_ids(const uint64_t *fences, int64_t fence_count, const uint64_t *keys_lo,
    const int64_t *chosen, int64_t many, int64_t *blocks) {
    for (int64_t c = 0; c < many; c++) {
        /* Keys are spread evenly, mostly: the search begins where a key should be, and doubles its steps from
         * there. */
        uint64_t lo = keys_lo[chosen[c]];
        int64_t guess = (int64_t)(((lo >> 32) * (uint64_t)fence_count) >> 32);
        int64_t low, high, pace = 1;
        if (fences[guess] < lo) {
            low = high = guess + 1;
            while (high < fence_count && fences[high] < lo) {
                low = high + 1;
                high += pace;
                pace += pace;
            }
            high = min_i64(high, fence_count);
        } else {
            high = guess;
            low = high - 1;
            while (low >= 0 && fences[low] >= lo) {
                high = low;
                low -= pace;
                pace += pace;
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
        /* The first block that begins at or above the key; the key may begin in the one before. */
        blocks[c] = max_i64(low - 1, 0);
    }
}

/* What a file remembers of a key; the offset is -1 if it has no entry that is still remembered. */
typedef struct {
    int64_t offset;
    uint64_t fingerprint;
    int64_t original;
} remembered;

/* Look a key up from a block on. Return the block that has to be verified before it can be read, -1 if all
 * are. */
static int64_t look_up(
    const tm_id_file *file, int64_t block, uint64_t lo, uint64_t hi, int64_t floor, remembered *found) {
    *found = (remembered){-1, 0, -1};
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
        int64_t offset = (int64_t)entry->mark;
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
    int64_t many, int64_t floor_offset, uint8_t *verdicts, int64_t *originals, int64_t *unverified) {
    for (int64_t c = begin; c < many; c++) {
        int64_t i = chosen[c];
        remembered found;
        *unverified = look_up(file, blocks[c], keys_lo[i], keys_hi[i], floor_offset, &found);
        if (*unverified >= 0) return c;
        if (found.offset < 0) continue;
        verdicts[i] = found.fingerprint == fingerprints[i] ? DUPLICATE : CONFLICT;
        fingerprints[i] = found.fingerprint;
        originals[i] = found.original;
        wants[i] = 0;
    }
    *unverified = -1;
    return many;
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
        if (entry->mark < (uint64_t)floor_offset) continue;
        int64_t same = done - 1;
        while (same >= 0 && out[same].lo == entry->lo && out[same].hi != entry->hi) same--;
        if (same >= 0 && out[same].lo == entry->lo) {
            if (out[same].mark < entry->mark) out[same] = *entry;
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
