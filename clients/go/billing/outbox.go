package billing

// Tracked events in a folder that several processes may share. The files are the queue, so memory stays bounded during an outage.
//
// A client appends to segment files of its own (file_names.go), and touches them each second. Another client of the same cluster
// takes a segment over, by renaming it, once the process is gone or the file has not been touched for ten seconds.
//
// The standard library has no portable file locks, so a paused process can be taken for dead. That loses nothing. A writer checks after each
// write that its file still has its name, and otherwise writes the event again to a new segment. It also sends its own segments through
// files that it keeps open. Some events are then sent twice, and their ids make them count once.
//
// Files of kept entries and damaged files are spare: they count towards the folder's limit, and give way to new events.

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	outboxBytesDefault = 256 << 20
	outboxBytesMin     = 64 << 10
	outboxBytesMax     = 4 << 30
	outboxSegments     = 64                     // that fill the folder; also the most that a client has taken over at a time
	silentTime         = 10 * time.Second       // after which a segment's owner counts as dead
	recountTime        = 100 * time.Millisecond // the shortest interval at which a full folder is measured
	writeAttempts      = 3
)

// segment is an open file of the outbox. Its records in [sent, end) wait.
type segment struct {
	path      string
	file      *os.File
	sent, end int64
	isOwn     bool
	isDamaged bool
}

// listed is a segment of any client, or a spare file, as the folder shows it.
type listed struct {
	path, created, host, label string
	size                       int64
	pid                        int
	touched                    time.Time
}

type outbox struct {
	folder    string
	host      string // equal for processes that see each other's pids
	bytesMax  int64
	addresses []string // their labels

	mutex          sync.Mutex
	own, adopted   []*segment // the oldest first
	active         *segment   // the last of own, while it takes records
	added, settled int64      // bytes of this client's records, and of those whose events are stored or refused
	addedAtTick    int64
	bytes          int64 // of all segments in the folder, as last measured and with this client's changes since
	measured       time.Time
	isAdoptedsTurn bool
	scratch        []byte
	label          string          // of this client's files
	hasContact     bool            // whether a server has told its cluster
	needsContact   bool            // whether abandoned files wait for that
	strangers      map[string]bool // the labels of other clusters' files that are reported
	spare          []listed        // the oldest first
	reports        []error         // that the tracker passes on, without the mutex
}

func openOutbox(folder string, bytesMax int64, addresses []string) (*outbox, error) {
	if folder == "" {
		return nil, fmt.Errorf("%w: an outbox is the path of a folder", ErrInvalid)
	}
	if bytesMax < outboxBytesMin || bytesMax > outboxBytesMax {
		return nil, fmt.Errorf("%w: the size of an outbox is from %d to %d bytes", ErrInvalid, outboxBytesMin, int64(outboxBytesMax))
	}
	folder, err := filepath.Abs(folder)
	if err != nil {
		return nil, err
	}
	name, _ := os.Hostname()
	namespace, _ := os.Readlink("/proc/self/ns/pid") // only Linux has it
	box := &outbox{folder: folder, host: fmt.Sprintf("%x", crc32.ChecksumIEEE([]byte(name+namespace))), bytesMax: bytesMax, strangers: map[string]bool{}}
	for _, address := range addresses {
		box.addresses = append(box.addresses, addressLabel(address))
	}
	box.label = box.addresses[0]
	if err := box.begin(time.Now()); err != nil { // a folder that can't be written fails here, and not in a request
		if err = errors.Join(err, box.seal()); !isDiskFull(err) {
			return nil, box.failure(err)
		}
	}
	return box, nil
}

func isDiskFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// connected learns which cluster answers, before anything is sent to it. Segments that name another cluster stay for that one.
func (o *outbox) connected(cluster string, isFirstOnly bool) error {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	if isFirstOnly && o.hasContact {
		return nil
	}
	var err error
	o.hasContact, o.needsContact = true, false
	if earlier, label := o.label, clusterLabel(cluster); cluster != "" && label != earlier {
		if !slices.Contains(o.addresses, earlier) {
			var left int64
			if left, err = o.leaveSegments(); left > 0 {
				o.reports = append(o.reports, fmt.Errorf("%w: %d bytes of tracked events stay in %s for %s", ErrOtherCluster, left, o.folder, earlier))
			}
			o.settled = o.added
		}
		for _, one := range o.own {
			path := strings.TrimSuffix(one.path, earlier+".go-outbox") + label + ".go-outbox"
			if renaming := os.Rename(one.path, path); renaming == nil {
				one.path = path
			} else {
				err = errors.Join(err, unlessMissing(renaming))
			}
		}
		o.label = label
	}
	return o.failure(errors.Join(err, o.takeOverAbandoned()))
}

// takeReports returns what the application hasn't been told yet.
func (o *outbox) takeReports() []error {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	reports := o.reports
	o.reports = nil
	return reports
}

func (o *outbox) progress() progress {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	return progress{added: o.added, settled: o.settled, hasAdopted: len(o.adopted) > 0 || o.needsContact, needsContact: o.needsContact, hasContact: o.hasContact}
}

func (o *outbox) add(one entry) error {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	o.scratch = encodeRecord(o.scratch, one)
	err := o.append(o.scratch, one.queued)
	if err == nil || errors.Is(err, ErrOutboxFull) {
		return err
	}
	if o.active != nil {
		err = errors.Join(err, o.active.file.Truncate(o.active.end)) // a part of the record would look like damage
	}
	if err = errors.Join(err, o.seal()); isDiskFull(err) {
		return fmt.Errorf("%w: %w", ErrOutboxFull, err)
	}
	return o.failure(err)
}

func (o *outbox) append(record []byte, now time.Time) error {
	size := int64(len(record))
	if err := o.checkRoom(size, now); err != nil {
		return err
	}
	for range writeAttempts {
		if o.active == nil {
			if err := o.begin(now); err != nil {
				return err
			}
		}
		if _, err := o.active.file.WriteAt(record, o.active.end); err != nil {
			return err
		}
		if _, err := os.Lstat(o.active.path); err == nil {
			o.active.end += size
			o.added += size
			o.bytes += size
			return nil
		}
		// Another client has taken the segment over, and may have read it before the record was there.
		if err := o.seal(); err != nil {
			return err
		}
	}
	return errors.New("its files vanish as they are written")
}

func (o *outbox) checkRoom(size int64, now time.Time) error {
	if o.active != nil && o.active.end+size > o.bytesMax/outboxSegments {
		if err := o.seal(); err != nil {
			return err
		}
	}
	fits := func() bool { return o.bytes+headerBytes+size <= o.bytesMax }
	// The files of other clients are measured before each new segment, so each client passes the limit by at most one segment.
	if (fits() && o.active == nil) || (!fits() && (len(o.spare) > 0 || now.Sub(o.measured) >= recountTime)) {
		if _, err := o.measure(); err != nil {
			return err
		}
	}
	if err := o.dropSpare(headerBytes + size); err != nil {
		return err
	}
	if !fits() {
		return fmt.Errorf("%w: %s has reached its limit of %d bytes", ErrOutboxFull, o.folder, o.bytesMax)
	}
	return nil
}

// next lets own and adopted segments take turns. It reads without the mutex, so that Track doesn't wait: only the caller removes a
// segment with unsent records.
func (o *outbox) next(most int) (batch, error) {
	o.mutex.Lock()
	var from *segment
	if index := slices.IndexFunc(o.own, func(one *segment) bool { return one.sent < one.end }); index >= 0 {
		from = o.own[index]
	}
	if o.isAdoptedsTurn = !o.isAdoptedsTurn; len(o.adopted) > 0 && (from == nil || o.isAdoptedsTurn) {
		from = o.adopted[0]
	}
	start, left := from.sent, from.end-from.sent
	o.mutex.Unlock()

	data, err := readAt(from.file, start, min(left, recordBytesMax))
	if err != nil {
		return batch{}, o.failure(err)
	}
	if entries, size := decodeRecords(data, most); size > 0 || left == 0 {
		return batch{entries: entries, segment: from, size: int64(size), segmentBytes: start + left}, nil
	}
	if data, err = readAt(from.file, start, left); err != nil {
		return batch{}, o.failure(err)
	}
	skipped := batch{segment: from, size: int64(recordGap(data)), isDamaged: true}
	if skipped.size == int64(len(data)) {
		skipped.size = left
	}
	return skipped, nil
}

func (o *outbox) reportDamage(one *segment, size int64) {
	one.isDamaged = true
	o.reports = append(o.reports, fmt.Errorf("%w: tracked events may be lost in %d bytes of %s, and the file is kept as *%s", ErrOutboxDamaged, size, one.path, damagedSuffix))
}

func (o *outbox) settle(done batch) error {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	from := done.segment
	if done.isDamaged {
		o.reportDamage(from, done.size)
	}
	from.sent += done.size
	if from.isOwn {
		o.settled += done.size
	}
	if from.sent < from.end || from == o.active {
		_, err := from.file.WriteAt(segmentHeader(from.sent), 0)
		return o.failure(err)
	}
	err := o.remove(from)
	if !from.isOwn && len(o.adopted) == 0 {
		err = errors.Join(err, o.takeOverAbandoned())
	}
	return o.failure(err)
}

// tick shows that this client lives, deletes its idle segment, and takes over what dead clients left. It is to be called each second.
func (o *outbox) tick() error {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	var err error
	if o.added == o.addedAtTick && o.added == o.settled {
		err = o.seal()
	}
	o.addedAtTick = o.added
	for _, one := range slices.Concat(o.own, o.adopted) {
		err = errors.Join(err, unlessMissing(touch(one.path, time.Now())))
	}
	return o.failure(errors.Join(err, o.takeOverAbandoned()))
}

// adopt takes over the segments of dead clients, the oldest first.
func (o *outbox) adopt() error {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	return o.failure(o.takeOverAbandoned())
}

// close leaves the unsent events to the next client.
func (o *outbox) close() (*UnsentError, error) {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	o.needsContact = false
	left, err := o.leaveSegments()
	if left == 0 {
		return nil, o.failure(err)
	}
	return &UnsentError{Outbox: o.folder, Bytes: left}, o.failure(err)
}

// leaveSegments gives all segments up, and returns their unsent bytes.
func (o *outbox) leaveSegments() (left int64, err error) {
	err = o.seal()
	for _, one := range slices.Concat(o.own, o.adopted) {
		left += one.end - one.sent
		// The old time makes the segment abandoned at once, though this process may live on.
		err = errors.Join(err, one.file.Close(), unlessMissing(touch(one.path, time.Unix(1, 0))))
	}
	o.own, o.adopted = nil, nil
	return left, err
}

func (o *outbox) begin(now time.Time) error {
	if err := os.MkdirAll(o.folder, 0o700); err != nil {
		return err
	}
	path := o.newPath(strconv.FormatInt(now.UnixMilli(), 10), o.label)
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	o.active = &segment{path: path, file: file, sent: headerBytes, end: headerBytes, isOwn: true}
	o.own = append(o.own, o.active)
	o.bytes += headerBytes
	_, err = file.WriteAt(segmentHeader(headerBytes), 0)
	return err
}

// seal ends the active segment.
func (o *outbox) seal() error {
	last := o.active
	o.active = nil
	if last == nil || last.sent < last.end {
		return nil
	}
	return o.remove(last)
}

func (o *outbox) remove(done *segment) error {
	isDone := func(one *segment) bool { return one == done }
	o.own, o.adopted = slices.DeleteFunc(o.own, isDone), slices.DeleteFunc(o.adopted, isDone)
	o.bytes -= done.end
	if done.isDamaged {
		return errors.Join(done.file.Close(), unlessMissing(os.Rename(done.path, done.path+damagedSuffix)))
	}
	return errors.Join(done.file.Close(), unlessMissing(os.Remove(done.path)))
}

func (o *outbox) takeOverAbandoned() error {
	found, err := o.measure()
	held := slices.Concat(o.own, o.adopted)
	for _, one := range found {
		if len(o.adopted) >= outboxSegments || slices.ContainsFunc(held, func(mine *segment) bool { return mine.path == one.path }) {
			continue
		}
		if time.Since(one.touched).Abs() > silentTime || (one.host == o.host && !lives(one.pid)) {
			err = errors.Join(err, unlessMissing(o.takeOverIfOurs(one)))
		}
	}
	return err
}

// takeOverIfOurs takes an abandoned segment over if it is for this client's cluster.
func (o *outbox) takeOverIfOurs(one listed) error {
	switch {
	case one.size <= headerBytes || one.label == "" || one.label == o.label || slices.Contains(o.addresses, one.label):
		return o.takeOver(one)
	case !o.hasContact:
		o.needsContact = true
	case !o.strangers[one.label]:
		o.strangers[one.label] = true
		o.reports = append(o.reports, fmt.Errorf("%w: %s has events for %s, which this client of %s doesn't send: see `tallymark outbox show`", ErrOtherCluster, o.folder, one.label, o.label))
	}
	return nil
}

func (o *outbox) takeOver(one listed) error {
	if err := touch(one.path, time.Now()); err != nil { // or a third client would take the renamed file
		return err
	}
	path := o.newPath(one.created, one.label)
	if err := os.Rename(one.path, path); err != nil {
		return err
	}
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	end, seekErr := file.Seek(0, io.SeekEnd)
	header, err := readAt(file, 0, headerBytes)
	if err != nil || seekErr != nil {
		return errors.Join(err, seekErr, file.Close())
	}
	offset, isIntact := unsentOffset(header)
	adopted := &segment{path: path, file: file, sent: min(end, offset), end: end}
	if o.adopted = append(o.adopted, adopted); end > 0 && !isIntact {
		o.reportDamage(adopted, min(end, headerBytes))
	}
	return nil
}

// measure returns the folder's segments, and notes their size and the spare files.
func (o *outbox) measure() ([]listed, error) {
	files, err := os.ReadDir(o.folder)
	if unlessMissing(err) != nil {
		return nil, err
	}
	var found []listed
	o.bytes, o.measured, o.spare = 0, time.Now(), nil
	for _, file := range files {
		parts := segmentName.FindStringSubmatch(file.Name())
		info, err := file.Info()
		if err != nil || (parts == nil && !isSpare(file.Name())) {
			continue
		}
		one := listed{path: filepath.Join(o.folder, file.Name()), size: info.Size(), touched: info.ModTime()}
		if o.bytes += one.size; parts == nil {
			o.spare = append(o.spare, one)
			continue
		}
		one.created, one.host, one.label = parts[1], parts[2], parts[4]
		one.pid, _ = strconv.Atoi(parts[3])
		found = append(found, one)
	}
	slices.SortStableFunc(o.spare, func(one, other listed) int { return one.touched.Compare(other.touched) })
	return found, nil
}

// newPath returns a path that no other client uses, not even one in this process.
func (o *outbox) newPath(created, label string) string {
	if label != "" {
		label = "." + label
	}
	return filepath.Join(o.folder, fmt.Sprintf("%s-%s.%s-%d%s.go-outbox", created, newID(), o.host, os.Getpid(), label))
}

// failure names the outbox in an error; nil stays nil.
func (o *outbox) failure(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("the outbox %s can't be used: %w", o.folder, err)
}

func lives(pid int) bool {
	process, err := os.FindProcess(pid)
	if err != nil {
		return true // unknown: the file's time decides
	}
	defer process.Release()
	return !errors.Is(process.Signal(syscall.Signal(0)), os.ErrProcessDone) // signal 0 only asks
}

func touch(path string, at time.Time) error { return os.Chtimes(path, at, at) }

// readAt returns fewer bytes if the file ends before them.
func readAt(file *os.File, offset, size int64) ([]byte, error) {
	data := make([]byte, size)
	count, err := file.ReadAt(data, offset)
	if err == io.EOF {
		err = nil
	}
	return data[:count], err
}

// unlessMissing drops the error of a file that another process has renamed or deleted.
func unlessMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
