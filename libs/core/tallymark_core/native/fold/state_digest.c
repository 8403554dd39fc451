/* Computes a digest of the fold's logical state, for comparing replicas.
 *
 * Each cell, set entry, threshold and alert record is hashed by its content (account, metric uid, times,
 * dimension values), never by row or combination numbers. The hashes are summed, so order and table layout
 * don't matter. The digest detects bugs; it isn't collision-resistant against an adversary. */
#include "api/queries.h"
#include "fold/dimensions.h"
#include "fold/sets.h"

enum { KIND_CELL = 1, KIND_OVERFLOW = 2, KIND_THRESHOLD = 3, KIND_MEMBER = 4, KIND_ALERT = 5 };

static inline uint64_t mix_in(uint64_t hash, uint64_t word) {
    return mix64(hash ^ word) + TM_GOLDEN;
}

static uint64_t cell_identity_hash(const tm_cell *cell, const uint64_t *uids) {
    uint64_t hash = mix_in(mix64(uids[cell->metric]), cell->account);
    return mix_in(mix_in(hash, (uint64_t)cell->start), cell->combination == PERIOD);
}

/* The dimensions that a digest reads. */
typedef struct {
    const tm_dimensions *dimensions;
    bool is_damaged;
} digest_source;

static uint64_t combination_digest(digest_source *source, uint32_t number) {
    const tm_combination *combination = combination_at(source->dimensions, number);
    uint64_t hash = 0;
    source->is_damaged |= !combination;
    for (int d = 0; combination && d < DIMENSIONS_MAX; d++) {
        int32_t code = combination->codes[d];
        found_value value;
        if (code < CODE_VALUES)
            hash = mix_in(hash, (uint64_t)(int64_t)code);
        else if (!read_value(source->dimensions, code - CODE_VALUES, &value))
            source->is_damaged = true;
        else if (value.since <= PLACEHOLDER_FIRST)
            hash = mix_in(hash, (uint64_t)value.since);
        else
            hash = hash_bytes(value.text, value.length, mix_in(hash, CODE_VALUES));
    }
    return mix64(hash);
}

static uint64_t digest_cell(
    const tm_fold *fold, digest_source *source, const uint64_t *uids, const tm_cell *cell) {
    uint64_t identity = cell_identity_hash(cell, uids), total = 0;
    uint64_t hash = identity ^ KIND_CELL;
    if (cell->combination != PERIOD) hash = mix_in(hash, combination_digest(source, cell->combination));
    const uint64_t *words = (const uint64_t *)cell;
    for (size_t word = offsetof(tm_cell, count) / 8; word < offsetof(tm_cell, links) / 8; word++)
        hash = mix_in(hash, words[word]);
    if (cell->combination == PERIOD) {
        hash = mix_in(hash, cell->fired | (uint64_t)cell->fired_later << 8);
        for (int64_t t = 0; t < cell->thresholds; t++) {
            tm_total next = fold->rows[(int64_t)cell->threshold_row - 1 + t];
            total +=
                mix_in(mix_in(mix_in(identity ^ KIND_THRESHOLD, (uint64_t)t), next.lo), (uint64_t)next.hi);
        }
    } else if ((cell->aux & CELL_HEAD) && (cell->aux & CELL_OVERFLOW)) {
        total += mix_in(identity, KIND_OVERFLOW);
    }
    return total + mix64(hash);
}

static uint64_t digest_set_entry(const tm_fold *fold, const uint64_t *uids, const tm_member *member) {
    uint64_t hash =
        mix_in(cell_identity_hash(&fold->cells[member->owner], uids) ^ KIND_MEMBER, member->operation);
    hash = mix_in(mix_in(hash, member->lo), member->hi);
    return mix64(mix_in(mix_in(hash, (uint64_t)member->time), (uint64_t)member->offset));
}

static uint64_t digest_alert(const tm_alert *alert, int64_t number, const uint64_t *uids) {
    uint64_t hash =
        mix_in(mix_in(mix_in(KIND_ALERT, (uint64_t)number), uids[alert->metric]), alert->threshold);
    const uint64_t *words = (const uint64_t *)alert;
    for (size_t word = 0; word < sizeof *alert / 8; word++)
        if (word != offsetof(tm_alert, metric) / 8) hash = mix_in(hash, words[word]);
    return mix64(hash);
}

uint64_t tm_digest_state(const tm_fold *fold, const tm_dimensions *dimensions, const uint64_t *uids) {
    digest_source source = {dimensions, false};
    uint64_t total = 0;
    for (int64_t row = 0; row < fold->counters->cells; row++)
        if (fold->cells[row].key != FREE_CELL) total += digest_cell(fold, &source, uids, &fold->cells[row]);
    for (int64_t row = 0; row < fold->counters->members; row++)
        if (!is_free_set_entry(&fold->members[row]))
            total += digest_set_entry(fold, uids, &fold->members[row]);
    for (int64_t row = 0; row < fold->counters->alerts; row++)
        total += digest_alert(&fold->alerts[row], fold->counters->alert_base + row, uids);
    return source.is_damaged ? (uint64_t)DIMENSIONS_DAMAGED : total;
}

uint64_t tm_digest_set_entries_of(
    const tm_fold *fold, const uint64_t *uids, const uint64_t *accounts, int64_t count) {
    uint64_t total = 0;
    for (int64_t row = 0; row < fold->counters->members; row++)
        if (is_set_entry_of(fold, row, accounts, count))
            total += digest_set_entry(fold, uids, &fold->members[row]);
    return total;
}
