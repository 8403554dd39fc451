/* Temporary indexes that find a usage row by event time. See usage_index.c. */
#ifndef TM_USAGE_INDEX_H
#define TM_USAGE_INDEX_H

#include "ledger/ledger.h"

#define LONG_WALK 128 /* a walk of a list counts as long if it visits this many rows */

typedef struct {
    tm_interval period;
    int64_t row;
} usage_entry;

/* The usage rows of one chain and `source` that have a non-empty interval, sorted by time. */
typedef struct {
    int64_t chain; /* the chain's first grant, plus one; 0: the slot is empty */
    int64_t walks; /* long walks since the index was last dropped */
    int64_t source;
    usage_entry *entries; /* sorted by time, without overlaps; NULL: no index is built */
    int64_t count;
    int64_t capacity;
    int64_t free_row; /* where the search for a free row continues; -1: no row is free */
} usage_index;

struct usage_indexes {
    usage_index *slots; /* hash table by chain; NULL before the first long walk */
    int64_t count;
};

/* Return the index of the chain whose first grant is `first`, or NULL. `indexes` may be NULL. */
usage_index *find_usage_index(const usage_indexes *indexes, int64_t first);

/* Count a long walk of a chain's usage rows, and index them after many such walks. `indexes` may be NULL. */
void count_long_walk(usage_indexes *indexes, const tm_ledger *ledger, int64_t first, int64_t source);

/* Return the number of entries that start at or before `time`. */
int64_t count_entries_until(const usage_index *index, int64_t time);

/* Insert an entry at a position. If the index is full, drop the index instead. */
void insert_index_entry(usage_index *index, int64_t position, usage_entry entry);

void drop_index(usage_index *index);

void free_indexes(usage_indexes *indexes);

#endif
