/* Counts the values in the body of an HTTP request, before a decoder allocates memory for each of them. */
#include "api/uploads.h"

enum { WIRE_VARINT = 0, WIRE_FIXED64 = 1, WIRE_LENGTH = 2, WIRE_FIXED32 = 5, DEPTH_MAX = 100 };

int64_t tm_count_json_values(const uint8_t *text, int64_t length) {
    int64_t values = 1;
    for (int64_t at = 0; at < length; at++) {
        if (text[at] == '"') {
            for (at++; at < length && text[at] != '"'; at++) at += text[at] == '\\';
        } else {
            values += text[at] == ',' || text[at] == '[' || text[at] == '{';
        }
    }
    return values;
}

/* Read a protobuf varint, and advance `at` past it. Return false if it is too long or runs past `end`. */
static bool read_varint(const uint8_t *data, int64_t *at, int64_t end, uint64_t *value) {
    *value = 0;
    for (int shift = 0; shift < 64 && *at < end; shift += 7) {
        uint8_t byte = data[(*at)++];
        *value |= (uint64_t)(byte & 0x7f) << shift;
        if (byte < 0x80) return true;
    }
    return false;
}

int64_t tm_count_protobuf_messages(const uint8_t *data, int64_t length, const uint8_t *field_types) {
    int64_t ends[DEPTH_MAX] = {length};
    int64_t types[DEPTH_MAX] = {0};
    int64_t depth = 0, at = 0, messages = 1;
    while (at < length) {
        while (depth > 0 && at == ends[depth]) depth--;
        uint64_t tag = 0, size = 0;
        if (!read_varint(data, &at, ends[depth], &tag) || tag > UINT32_MAX) return -1;
        uint64_t wire = tag & 7, field = tag >> 3;
        if (wire == WIRE_FIXED64 || wire == WIRE_FIXED32) {
            size = wire == WIRE_FIXED64 ? 8 : 4;
        } else if ((wire != WIRE_VARINT && wire != WIRE_LENGTH) ||
                   !read_varint(data, &at, ends[depth], &size)) {
            return -1;
        }
        if (wire == WIRE_VARINT) continue;
        if (size > (uint64_t)(ends[depth] - at)) return -1;
        bool is_listed = wire == WIRE_LENGTH && field < PROTOBUF_FIELDS;
        int64_t type = is_listed ? field_types[types[depth] * PROTOBUF_FIELDS + (int64_t)field] : 0;
        if (type == 0) {
            at += (int64_t)size;
            continue;
        }
        if (++depth == DEPTH_MAX) return -1;
        ends[depth] = at + (int64_t)size;
        types[depth] = type;
        messages++;
    }
    return messages;
}
