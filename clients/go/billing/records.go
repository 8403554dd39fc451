package billing

// The bytes of an outbox's segment file, without I/O. The JavaScript client has the same layout. Numbers are unsigned, little-endian, 4 bytes.
//
//	segment   "TMO1" | offset of the first unsent record | CRC-32 of the offset | record | record | ...
//	record    length of the payload | CRC-32 of the payload | payload
//	payload   when the event was queued, in Unix seconds | the entry as JSON

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"time"
)

const (
	headerBytes    = 12
	frameBytes     = 8
	textStart      = frameBytes + 4
	eventBytesMax  = 1_000_000
	recordBytesMax = textStart + eventBytesMax
)

var little = binary.LittleEndian

// entry is a tracked event or a settlement that waits.
type entry struct {
	text   []byte // JSON
	queued time.Time
}

func (one entry) isSettlement() bool { return bytes.HasPrefix(one.text, []byte(`{"type":`)) }

func segmentHeader(offset int64) []byte {
	header := little.AppendUint32([]byte("TMO1"), uint32(offset))
	return little.AppendUint32(header, crc32.ChecksumIEEE(header[4:]))
}

// unsentOffset returns the offset of the first unsent record. After damage it is that of the first record: ids make a second sending harmless.
func unsentOffset(header []byte) (offset int64, isIntact bool) {
	if len(header) == headerBytes {
		if offset := int64(little.Uint32(header[4:])); bytes.Equal(header, segmentHeader(offset)) {
			return max(offset, headerBytes), true
		}
	}
	return headerBytes, false
}

// encodeRecord returns an event's record, in the memory of scratch if it fits there.
func encodeRecord(scratch []byte, one entry) []byte {
	record := append(scratch[:0], make([]byte, frameBytes)...)
	record = append(little.AppendUint32(record, uint32(one.queued.Unix())), one.text...)
	little.PutUint32(record, uint32(len(record)-frameBytes))
	little.PutUint32(record[4:], crc32.ChecksumIEEE(record[frameBytes:]))
	return record
}

// decodeRecords returns up to most events from the start of data, and the size of their records. It stops at an incomplete or damaged record.
func decodeRecords(data []byte, most int) (entries []entry, size int) {
	for len(entries) < most {
		record := data[size : size+recordSize(data[size:])]
		if len(record) == 0 {
			break
		}
		entries = append(entries, entry{record[textStart:], time.Unix(int64(little.Uint32(record[frameBytes:])), 0)})
		size += len(record)
	}
	return entries, size
}

// recordGap returns the size of the unreadable bytes that begin the rest of a segment.
func recordGap(rest []byte) int {
	for size := 1; size < len(rest); size++ {
		if recordSize(rest[size:]) > 0 {
			return size
		}
	}
	return len(rest)
}

// recordSize returns the size of the record that begins data, or 0 if no intact record does.
func recordSize(data []byte) int {
	if len(data) <= textStart || data[textStart] != '{' {
		return 0
	}
	size := frameBytes + int64(little.Uint32(data))
	if size <= textStart || size > int64(min(len(data), recordBytesMax)) || crc32.ChecksumIEEE(data[frameBytes:size]) != little.Uint32(data[4:]) {
		return 0
	}
	return int(size)
}
