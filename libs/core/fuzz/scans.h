/* Runs a scan whose tables start tiny, and grow as they do in the product. */
#ifndef TM_FUZZ_SCANS_H
#define TM_FUZZ_SCANS_H

#include "fuzz.h"

/* Scan the accepted events of a record for metrics of any code, by region and size. Return the number of
 * events that count. */
int64_t scan_record(const uint8_t *data, int64_t size, const tm_record *record, int64_t metrics,
    int64_t aggregation, uint64_t *digest);

#endif
