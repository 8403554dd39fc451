/* The sets of COUNT_UNIQUE metrics: a hash table from (period cell, value) to the latest operation on the
 * value.
 *
 * "Latest" is by the order of event_order.h. ADD and NONE put the value in the set; REMOVE takes it out. A
 * removed value keeps its entry, because an older ADD may still arrive. */
#ifndef TM_SETS_H
#define TM_SETS_H

#include "chunks/columns.h"
#include "fold/cells.h"

static inline uint64_t set_entry_hash(int64_t owner, uint64_t lo, uint64_t hi, uint64_t seed) {
    return mix64(mix64((uint64_t)owner + seed) ^ mix64(lo ^ mix64(hi)));
}

/* Return the entry of a value in the set of the period cell `owner`, or NULL. */
static inline tm_member *find_set_entry(const tm_fold *fold, uint64_t hash, int64_t owner, tm_key value) {
    index_search search = begin_search(&fold->member_index, hash);
    for (int64_t row; (row = next_match(&search)) >= 0;) {
        tm_member *member = &fold->members[row];
        if (member->lo == value.lo && member->hi == value.hi && member->owner == owner) return member;
    }
    return NULL;
}

/* Allocate a row for a new set entry, from the free list if possible. The row isn't initialized. */
static inline int64_t new_set_entry_row(const tm_fold *fold) {
    tm_counters *counters = fold->counters;
    int64_t row = counters->free_member - 1;
    if (row < 0) return counters->members++;
    counters->free_member = (int64_t)fold->members[row].lo;
    counters->free_members--;
    return row;
}

/* Put a set entry's row on the free list. The caller has already removed its index entry. */
static inline void free_set_entry_row(const tm_fold *fold, int64_t row) {
    fold->members[row].owner = fold->members[row].operation = UINT32_MAX;
    fold->members[row].lo = (uint64_t)fold->counters->free_member;
    fold->counters->free_member = row + 1;
    fold->counters->free_members++;
}

static inline bool is_free_set_entry(const tm_member *member) {
    return member->owner == UINT32_MAX && member->operation == UINT32_MAX;
}

/* Whether a row is an entry of a set of one of some accounts, which are ascending. */
static inline bool is_set_entry_of(
    const tm_fold *fold, int64_t row, const uint64_t *accounts, int64_t count) {
    if (is_free_set_entry(&fold->members[row])) return false;
    return sorted_array_contains(accounts, count, fold->cells[fold->members[row].owner].account);
}

#endif
