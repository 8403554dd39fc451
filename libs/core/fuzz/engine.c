/* The entry points for clang's libFuzzer. The environment variable FUZZ_TARGET names the target. */
#include "fuzz.h"

enum { REPAIRED = 8 }; /* one input in this many isn't repaired after its mutation */

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);
size_t LLVMFuzzerMutate(uint8_t *data, size_t size, size_t size_max);
size_t LLVMFuzzerCustomMutator(uint8_t *data, size_t size, size_t size_max, unsigned int seed);

static const fuzz_target *chosen_target(void) {
    static const fuzz_target *target;
    if (!target) {
        const char *name = getenv("FUZZ_TARGET");
        target = name ? find_target(name) : NULL;
        must(target != NULL);
    }
    return target;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    run_target(chosen_target(), data, (int64_t)size);
    return 0;
}

size_t LLVMFuzzerCustomMutator(uint8_t *data, size_t size, size_t size_max, unsigned int seed) {
    size = LLVMFuzzerMutate(data, size, size_max);
    const fuzz_target *target = chosen_target();
    if (target->repair && seed % REPAIRED != 0) target->repair(data, (int64_t)size);
    return size;
}
