/* Indexes of the usage rows of long chains. */
#ifndef TM_USAGE_INDEX_H
#define TM_USAGE_INDEX_H

#include "ledger/ledger.h"

#define LONG_WALK 128 /* rows */

typedef struct {
    tm_interval period;
    int64_t row;
} usage_entry;

/* The rows of one chain and source that accept events. */
typedef struct {
    int64_t chain; /* its first grant, plus one; 0: the slot is empty */
    int64_t walks; /* long ones, since the chain had an index */
    int64_t source;
    usage_entry *entries; /* by time, without overlaps; NULL: the chain has no index */
    int64_t count;
    int64_t room;
    int64_t free_row; /* no row before this one in the chain is free; -1: none is */
} usage_index;

struct usage_indexes {
    usage_index *slots; /* NULL before the first long walk */
    int64_t count;
};

/* Return the index of the chain that a grant begins, or NULL. `indexes` may be NULL, as for the next
 * function. */
usage_index *index_of(const usage_indexes *indexes, int64_t first);

/* Make an index for a chain that is walked often. */
void note_long_walk(usage_indexes *indexes, const tm_ledger *ledger, int64_t first, int64_t source);

/* Return how many entries start at an instant or earlier. */
int64_t entries_until(const usage_index *index, int64_t time);

/* A full index is dropped instead. */
void insert_entry(usage_index *index, int64_t position, usage_entry entry);

void drop_index(usage_index *index);

void free_indexes(usage_indexes *indexes);

#endif
