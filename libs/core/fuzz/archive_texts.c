/* Fuzzes the strings of an archive's Parquet files, which are untrusted: property sets as JSON, and text
 * values. */
#include "events.h"

enum { SEPARATOR = '\n', KINDS = 3 };

/* Parse the strings as property sets, and iterate over their properties as a scan does. */
static uint64_t parse_sets(const uint8_t *data, int64_t size, const int32_t *ends, int64_t count) {
    uint8_t *sets = allocate(size, 1);
    tm_interval *bounds = allocate(count + 1, sizeof *bounds);
    int64_t used = tm_property_sets_from_json(data, ends, count, sets, size, bounds);
    if (used < 0) return 1;
    must(used <= size);
    for (int64_t s = 0; s <= count; s++) {
        int64_t position = bounds[s].start;
        while (position < bounds[s].end) position = property_at(sets, position).value.end;
        must(position == bounds[s].end && position <= used);
    }
    return join_bytes(0, sets, used);
}

static uint64_t tag_texts(
    const uint8_t *data, int64_t size, const int32_t *ends, int64_t count, int64_t first_kind) {
    int8_t *kinds = allocate(count, 1);
    for (int64_t i = 0; i < count; i++) kinds[i] = (int8_t)((first_kind + i) % KINDS);
    int64_t out_size = size + 9 * count;
    uint8_t *out = allocate(out_size, 1);
    tm_interval *bounds = allocate(count, sizeof *bounds);
    int64_t used = tm_encode_text_values(kinds, data, ends, count, out, bounds);
    must(used <= out_size);
    return used < 0 ? 1 : join_bytes(0, out, used);
}

static uint64_t run(const uint8_t *data, int64_t size) {
    int64_t count = 1;
    for (int64_t i = 0; i < size; i++) count += data[i] == SEPARATOR;
    int32_t *ends = allocate(count + 1, sizeof *ends);
    int64_t text = 0;
    for (int64_t i = 0; i < size; i++)
        if (data[i] == SEPARATOR) ends[++text] = (int32_t)i;
    ends[count] = (int32_t)size;
    uint64_t digest = parse_sets(data, size, ends, count);
    /* Every string but the first starts with the separator, which isn't valid JSON. Parse each one without
     * it, too. */
    for (int64_t k = 0; k < count; k++) {
        int64_t start = ends[k] + (k > 0), end = ends[k + 1];
        const int32_t own[] = {0, (int32_t)(end - start)};
        digest = join(digest, parse_sets(data + start, end - start, own, 1));
        for (int kind = 0; kind < KINDS; kind++)
            digest = join(digest, tag_texts(data + start, end - start, own, 1, kind));
    }
    return join(digest, tag_texts(data, size, ends, count, 0));
}

const fuzz_target ARCHIVE_TEXTS = {"archive_texts", run, NULL};
