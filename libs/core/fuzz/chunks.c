/* Fuzzes a client's chunks, as the gateway handles them: it validates them, and splits them into payloads. */
#include "events.h"

/* Split a request of two equal chunks, so that their tables are merged. No event may be lost, changed or
 * duplicated. */
static uint64_t split(
    const uint8_t *chunk, int64_t size, int64_t partitions, int64_t status, const tm_columns *columns) {
    int64_t bounds[] = {0, size, 2 * size};
    uint8_t *data = allocate(2 * size, 1);
    copy_bytes(data, chunk, size);
    copy_bytes(data + size, chunk, size);
    /* The header's event count may be wrong. It is used only to size the arrays. */
    int64_t announced = size < 16 ? 0 : 2 * min_i64(get_u32(chunk + 12), REQUEST_EVENTS_MAX);
    int64_t *summary = allocate(6 + 5 * partitions + 2 * min_i64(2 * partitions, announced), sizeof *summary);
    uint16_t *part = allocate(announced, sizeof *part);
    int64_t out_size = size, used;
    uint8_t *out = allocate(out_size, 1);
    while ((used = tm_split_chunks(data, 2 * size, bounds, 2, partitions, 7, summary, part, out, out_size)) <
           0) {
        must(used != NO_MEMORY && -used > out_size);
        out_size = -used;
        out = allocate(out_size, 1);
    }
    must(summary[0] == status && summary[1] == status);
    int64_t events = 0;
    uint64_t sum = 0;
    for (int64_t p = 0; p < summary[5]; p++) {
        const int64_t *payload = summary + 6 + 5 * p; /* partition, events, chunks, start, end */
        must(payload[0] < partitions && payload[1] > 0);
        tm_columns found;
        must(tm_validate_payload(out, out_size, payload[3], payload[4] - payload[3], &found) == OK);
        must(found.events == payload[1] && found.chunks == payload[2]);
        events += found.events;
        sum += digest_events(out, &found);
    }
    must(events == (status == OK ? 2 * columns->events : 0));
    must(sum == (status == OK ? 2 * digest_events(chunk, columns) : 0));
    return join(join_bytes(0, out, events == 0 ? 0 : out_size), (uint64_t)used);
}

static uint64_t run(const uint8_t *data, int64_t size) {
    tm_columns columns;
    int64_t status = tm_validate_chunk(data, size, 0, size, &columns);
    uint64_t digest = join(split(data, size, 1, status, &columns), (uint64_t)status);
    return join(digest, split(data, size, 3, status, &columns));
}

static void repair(uint8_t *data, int64_t size) {
    if (size < CHUNK_HEADER_BYTES) return;
    put_u32(data, CHUNK_MAGIC);
    put_u32(data + 8, (uint32_t)size);
}

const fuzz_target CHUNKS = {"chunks", run, repair};
