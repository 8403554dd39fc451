package billing

// The files in which an outbox records refusals. Kept files have the entries whose cause can pass, for `tallymark outbox resend`; the
// Python SDK's `kept_files` describes their lines. refused.jsonl has the others.

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const refusedBytesMax = 8 << 20 // of refused.jsonl, and of the one before it

// refusedLine is a line of refused.jsonl.
type refusedLine struct {
	At      time.Time       `json:"at"`
	Code    string          `json:"code"`
	Message string          `json:"message"`
	Event   json.RawMessage `json:"event,omitempty"`
}

// log appends lines to refused.jsonl.
func (o *outbox) log(lines []refusedLine) error {
	var data []byte
	for _, line := range lines {
		line.At = time.Now().UTC()
		text, err := json.Marshal(line)
		if err != nil {
			return o.failure(err)
		}
		data = append(append(data, text...), '\n')
	}
	path := filepath.Join(o.folder, "refused.jsonl")
	if info, err := os.Stat(path); err == nil && info.Size()+int64(len(data)) > refusedBytesMax {
		if err := unlessMissing(os.Rename(path, filepath.Join(o.folder, "refused.old.jsonl"))); err != nil {
			return o.failure(err)
		}
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return o.failure(err)
	}
	_, err = file.Write(data)
	return o.failure(errors.Join(err, file.Close()))
}

// keptLine returns the line that keeps an entry.
func keptLine(one entry) []byte {
	if one.isSettlement() {
		return fmt.Appendf(bytes.Clone(one.text[:len(one.text)-1]), `,"queued":%d}`+"\n", one.queued.Unix())
	}
	var kept event
	_ = json.Unmarshal(one.text, &kept) // Track has marshalled it, and a checksum has guarded it since
	line, _ := json.Marshal([]any{kept.Account, kept.Metric, kept.Value, kept.ID, kept.Time, kept.Properties, kept.Operation, one.queued.Unix()})
	return append(line, '\n')
}

// keep keeps refused entries. They are still in a segment of some size, which is about to be deleted.
func (o *outbox) keep(cause string, entries []entry, sending int64) error {
	var lines []byte
	for _, one := range entries {
		lines = append(lines, keptLine(one)...)
	}
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if err := o.appendKept(fmt.Sprintf(".%s.go.%s.jsonl", strings.ReplaceAll(labelOf(cause), "-", "_"), o.label), lines); err != nil {
		return o.failure(err)
	}
	_, err := o.measure()
	return o.failure(errors.Join(err, o.dropSpare(-sending)))
}

// appendKept appends lines to the newest file with a suffix, or to a new one if that is full. So short-lived workers don't leave a file each.
func (o *outbox) appendKept(suffix string, lines []byte) error {
	files, err := os.ReadDir(o.folder)
	if err != nil {
		return err
	}
	files = slices.DeleteFunc(files, func(one os.DirEntry) bool { return !strings.HasSuffix(one.Name(), suffix) })
	if len(files) > 0 && o.extend(filepath.Join(o.folder, files[len(files)-1].Name()), lines) {
		return nil
	}
	return os.WriteFile(filepath.Join(o.folder, fmt.Sprintf("refused-%d-%s%s", time.Now().UnixMilli(), newID(), suffix)), lines, 0o600)
}

// extend appends lines to a kept file that has room, and returns whether they are there.
func (o *outbox) extend(path string, lines []byte) bool {
	file, err := os.OpenFile(path, os.O_RDWR|os.O_APPEND, 0)
	if err != nil {
		return false
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil || info.Size() == 0 || info.Size() >= o.bytesMax/outboxSegments {
		return false
	}
	if last, _ := readAt(file, info.Size()-1, 1); string(last) != "\n" {
		return false
	}
	_, err = file.Write(lines)
	_, missing := os.Lstat(path) // the command renames a file before it reads it, and may have missed the lines
	return err == nil && missing == nil
}

// dropSpare deletes spare files, the oldest first, until some more bytes fit.
func (o *outbox) dropSpare(needed int64) error {
	for len(o.spare) > 0 && o.bytes+needed > o.bytesMax {
		oldest := o.spare[0]
		o.spare, o.bytes = o.spare[1:], o.bytes-oldest.size
		what := fmt.Sprintf("the damaged file %s is", filepath.Base(oldest.path))
		if parts := keptName.FindStringSubmatch(filepath.Base(oldest.path)); parts != nil {
			data, _ := os.ReadFile(oldest.path)
			what = fmt.Sprintf("%d refused events (%s) are", bytes.Count(data, []byte("\n")), parts[1])
		}
		if err := os.Remove(oldest.path); err == nil {
			o.reports = append(o.reports, fmt.Errorf("%w: %s dropped from %s", ErrDropped, what, o.folder))
		} else if unlessMissing(err) != nil {
			return err
		}
	}
	return nil
}
