package billing

import (
	"fmt"
	"slices"
	"sync"
)

const (
	memoryBytesMax = 64 << 20
	entryBytes     = 64 // that an event takes in memory beside its text
)

// memoryBox has the tracked events of a client without an outbox.
type memoryBox struct {
	mutex   sync.Mutex
	entries []entry // the oldest first
	bytes   int
	settled int64 // events
}

func (m *memoryBox) progress() progress {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	return progress{added: m.settled + int64(len(m.entries)), settled: m.settled}
}

func (m *memoryBox) add(one entry) error {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	if m.bytes+entryBytes+len(one.text) > memoryBytesMax {
		return fmt.Errorf("%w: %d tracked events wait in memory, and WithOutbox makes room for more", ErrOutboxFull, len(m.entries))
	}
	m.entries = append(m.entries, one)
	m.bytes += entryBytes + len(one.text)
	return nil
}

func (m *memoryBox) next(most int) (batch, error) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	count := 0
	for size := 0; count < min(most, len(m.entries)) && size < eventBytesMax; count++ {
		size += len(m.entries[count].text)
	}
	return batch{entries: slices.Clone(m.entries[:count])}, nil
}

func (m *memoryBox) settle(done batch) error {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	for _, one := range done.entries {
		m.bytes -= entryBytes + len(one.text)
	}
	clear(m.entries[:len(done.entries)])
	m.entries = m.entries[len(done.entries):]
	m.settled += int64(len(done.entries))
	return nil
}

// close gives the unsent events up.
func (m *memoryBox) close() (*UnsentError, error) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	if len(m.entries) == 0 {
		return nil, nil
	}
	left := &UnsentError{}
	for _, one := range m.entries {
		if one.isSettlement() {
			left.Settlements = append(left.Settlements, settlementIn(one.text).Settlement)
		} else {
			left.Events = append(left.Events, trackedEvent(one.text))
		}
		left.Bytes += int64(len(one.text))
	}
	return left, nil
}
