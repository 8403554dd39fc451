package billing

// The tracker sends tracked events from a box, and retries through any outage. An event leaves the box only once it is stored or its
// refusal is reported. Its text, with its id and time, never changes, so every sending after the first is a duplicate.
//
// Settle queues its entry first, and then makes its own attempt. Its claim tells the sender whether the entry still has to be sent. So the
// call waits behind no other entry.

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"time"
)

const (
	lingerTime    = 5 * time.Millisecond // for which an event waits for others
	tickTime      = time.Second
	trackedEvents = 5_000               // of one request
	lateTime      = 2 * time.Second     // after which a settlement brings its own time, because an outage may span the end of a month
	windowDefault = 35 * 24 * time.Hour // for which a server that doesn't tell remembers ids
	tooOld        = "the event has waited too long for a server that remembers ids for %d seconds (dedup_window_seconds), and may be stored already: look for it before you send it again"
)

var errForeign = fmt.Errorf("%w: the address answers, but is not Tallymark's", ErrInvalid)

// box is where tracked events wait. Any goroutine may call add and progress; only the sender calls next and settle.
type box interface {
	add(entry) error
	progress() progress
	next(most int) (batch, error) // only while the box isn't empty
	settle(batch) error           // the batch's events are stored or refused
	close() (*UnsentError, error)
}

// progress says how far the sender is. Both counts only grow, in a unit of the box's choice.
type progress struct {
	added, settled int64
	hasAdopted     bool // whether events of dead clients wait
	needsContact   bool // whether they wait for the server to tell its cluster
	hasContact     bool // whether a server has told it
}

// batch is what one request sends.
type batch struct {
	entries      []entry
	segment      *segment // of an outbox
	size         int64    // in the segment
	segmentBytes int64    // of the whole segment
	isDamaged    bool     // whether the batch stands for unreadable bytes
}

// server is what the server has told about itself.
type server struct {
	window  time.Duration // for which it remembers ids
	cluster *string
}

// claim says whether a call's own attempt has dealt with its entry.
type claim struct {
	ended  chan struct{}
	isDone bool // is set before ended is closed
}

// refusedEntry is an entry that the server doesn't accept.
type refusedEntry struct {
	entry
	code, detail string
	isCurable    bool
}

type tracker struct {
	client  *Client
	box     box
	outbox  *outbox // the box, or nil
	options trackOptions

	start   sync.Once // a client that never tracks has no goroutine
	ctx     context.Context
	stop    context.CancelFunc
	running sync.WaitGroup
	wake    chan struct{}

	server *server  // nil until it has told, and after a refusal. Only the sender uses it
	claims sync.Map // a *claim by its entry's text

	closing  sync.RWMutex // held for reading while a caller changes the box
	isClosed bool

	mutex   sync.Mutex
	changed chan struct{} // closed and replaced after each batch
	failure error         // of the last attempt
	refused int           // events since the last flush
	damage  error         // the last one since the last flush
}

func newTracker(client *Client, folder *outbox, options trackOptions) *tracker {
	t := &tracker{client: client, box: &memoryBox{}, outbox: folder, options: options, wake: make(chan struct{}, 1), changed: make(chan struct{})}
	t.ctx, t.stop = context.WithCancel(context.Background())
	if folder != nil {
		t.box = folder
		t.running.Add(1)
		go t.maintain()
	}
	return t
}

func (t *tracker) add(one entry) error {
	t.closing.RLock()
	defer t.closing.RUnlock()
	if t.isClosed {
		return ErrClosed
	}
	err := t.box.add(one)
	if err == nil {
		t.wakeSender()
	}
	return err
}

// attempt queues a settlement, and then makes the caller's own attempt at it.
func (t *tracker) attempt(one entry, call func() error) error {
	own := &claim{ended: make(chan struct{})}
	defer close(own.ended)
	t.claims.Store(string(one.text), own)
	if len(one.text) > eventBytesMax || t.add(one) != nil {
		t.claims.CompareAndDelete(string(one.text), own)
		return call()
	}
	err := call()
	refused, isRefused := refusalOf(one, err)
	// In an outbox the settlement may have to wait for a better key, which the sender finds out.
	isRefused = isRefused && (refused.code != "not_allowed" || t.outbox == nil)
	if own.isDone = err == nil || isRefused; isRefused {
		t.learnCluster(t.ctx)
		t.keep([]refusedEntry{refused}, 0)
	}
	return err
}

// refusalOf returns the refusal that the error of a settlement stands for, if it does.
func refusalOf(one entry, err error) (refusedEntry, bool) {
	var refusal *Error
	if !errors.As(err, &refusal) || refusal.Code == "" || refusal.Code == "other_cluster" { // a proxy's refusal has no code
		return refusedEntry{}, false
	}
	switch refusal.Status {
	case http.StatusNotFound:
		return refusedEntry{one, "unknown_metric", refusal.Detail, true}, true
	case http.StatusBadRequest, http.StatusForbidden, http.StatusConflict, http.StatusRequestEntityTooLarge:
		return refusedEntry{one, refusal.Code, refusal.Detail, refusal.Status == http.StatusForbidden || refusal.Code == "memory_full"}, true
	}
	return refusedEntry{}, false
}

// passReportsOn tells the application what the outbox has noticed.
func (t *tracker) passReportsOn() {
	if t.outbox == nil {
		return
	}
	for _, err := range t.outbox.takeReports() {
		if t.options.onError(err); errors.Is(err, ErrOutboxDamaged) {
			t.mutex.Lock()
			t.damage = err
			t.mutex.Unlock()
		}
	}
}

func (t *tracker) wakeSender() {
	t.start.Do(func() {
		t.running.Add(1)
		go t.send()
	})
	select {
	case t.wake <- struct{}{}:
	default:
	}
}

func (t *tracker) flush(ctx context.Context) error {
	var err error
	t.closing.RLock()
	if !t.isClosed {
		err = t.adopt()
	}
	t.closing.RUnlock()
	return errors.Join(err, t.waitSettled(ctx), t.takeFailures())
}

func (t *tracker) adopt() error {
	if t.outbox == nil {
		return nil
	}
	defer t.wakeSender()
	return t.outbox.adopt()
}

func (t *tracker) waitSettled(ctx context.Context) error {
	for target := t.box.progress().added; ; {
		t.mutex.Lock()
		changed := t.changed
		t.mutex.Unlock()
		if now := t.box.progress(); now.settled >= target && !now.hasAdopted {
			return nil
		}
		select {
		case <-changed:
		case <-t.ctx.Done():
			return ErrClosed
		case <-ctx.Done():
			t.mutex.Lock()
			defer t.mutex.Unlock()
			return errors.Join(ctx.Err(), t.failure)
		}
	}
}

// takeFailures returns what has kept events from being stored since its last call.
func (t *tracker) takeFailures() error {
	t.passReportsOn()
	t.mutex.Lock()
	defer t.mutex.Unlock()
	count, damage := t.refused, t.damage
	if t.refused, t.damage = 0, nil; count == 0 {
		return damage
	}
	return errors.Join(damage, fmt.Errorf("%w: %d since the last flush", ErrRefused, count))
}

func (t *tracker) close(ctx context.Context) error {
	t.closing.Lock()
	wasClosed := t.isClosed
	t.isClosed = true
	t.closing.Unlock()
	if wasClosed {
		return nil
	}
	adoptErr := t.adopt()
	cause := t.waitSettled(ctx)
	t.stop()
	t.running.Wait()
	left, err := t.box.close()
	if left != nil {
		if left.cause = cause; cause == nil {
			left.cause = ErrClosed // taken over from another client just now
		}
		err = errors.Join(left, err)
	}
	return errors.Join(err, adoptErr, t.takeFailures())
}

// maintain looks after the outbox, also while the sender waits for a server.
func (t *tracker) maintain() {
	defer t.running.Done()
	for isFailing := false; ; {
		err := t.outbox.tick()
		if err != nil && !isFailing {
			t.options.onError(err)
		}
		isFailing = err != nil
		t.passReportsOn()
		t.wakeSender()
		if !t.pause(tickTime) {
			return
		}
	}
}

// pause returns false if the tracker is stopped first.
func (t *tracker) pause(length time.Duration) bool {
	select {
	case <-time.After(length):
		return true
	case <-t.ctx.Done():
		return false
	}
}

func (t *tracker) send() {
	defer t.running.Done()
	for {
		select {
		case <-t.wake:
		case <-t.ctx.Done():
			return
		}
		if t.pause(lingerTime) {
			t.drain()
		}
	}
}

// drain sends the events that wait now. Later events have left a signal in wake.
func (t *tracker) drain() {
	target, most, pause := t.box.progress().added, trackedEvents, firstPause
	for now := t.box.progress(); now.settled < target || now.hasAdopted; now = t.box.progress() {
		var next batch
		var entries []entry
		var err error
		if !now.needsContact {
			next, err = t.box.next(most)
			entries = t.unclaimed(next.entries)
		}
		isConnecting := err == nil && (now.needsContact || (t.server == nil && len(entries) > 0))
		if isConnecting {
			err = t.follow() // the batch may be for another cluster
		} else if err == nil && t.ctx.Err() == nil {
			err = t.store(next, entries)
		}
		if t.ctx.Err() != nil {
			return
		}
		if !isConnecting && ofSomeEvent(err) != nil && len(entries) > 1 {
			most = len(entries) / 2 // the other events are not to blame
			continue
		}
		t.note(err, isConnecting)
		if err != nil {
			if !errors.Is(err, ErrUnavailable) {
				t.server = nil
			}
			t.pause(pause/2 + rand.N(pause))
			pause = min(2*pause, longestPause)
		} else if !isConnecting {
			most, pause = min(2*most, trackedEvents), firstPause
		}
	}
}

// unclaimed returns the entries that their callers' own attempts haven't dealt with.
func (t *tracker) unclaimed(entries []entry) []entry {
	return slices.DeleteFunc(slices.Clone(entries), func(one entry) bool {
		if !one.isSettlement() {
			return false
		}
		found, isClaimed := t.claims.Load(string(one.text))
		if !isClaimed {
			return false
		}
		select {
		case <-found.(*claim).ended:
			return found.(*claim).isDone
		case <-t.ctx.Done():
			return false
		}
	})
}

// note tells waiting callers the outcome of an attempt, and reports a failure once.
func (t *tracker) note(err error, isConnecting bool) {
	t.mutex.Lock()
	last := t.failure
	if err != nil || !isConnecting {
		t.failure = err
	}
	close(t.changed)
	t.changed = make(chan struct{})
	t.mutex.Unlock()
	var refusal *Error
	if errors.As(err, &refusal) && refusal.Code == "other_cluster" {
		return // the outbox reports it
	}
	if err != nil && (last == nil || errors.Is(err, ErrUnavailable) != errors.Is(last, ErrUnavailable)) {
		t.options.onError(fmt.Errorf("tracked events wait, and are retried: %w", err))
	}
}

// connect asks the server about itself. A key that may store no events fails here, which is no fault of the entries: they wait.
func (t *tracker) connect(ctx context.Context) (*server, error) {
	var answer struct {
		Stored  *int
		Seconds *int64 `json:"dedup_window_seconds"`
		Cluster *string
	}
	if _, err := t.client.call(ctx, http.MethodPost, "/v1/events", nil, encoded("[]"), &answer); err != nil {
		return nil, err
	}
	if answer.Stored == nil {
		return nil, errForeign
	}
	found := &server{window: windowDefault, cluster: answer.Cluster}
	if answer.Seconds != nil {
		found.window = time.Duration(*answer.Seconds) * time.Second
	}
	return found, nil
}

// follow has the outbox follow the cluster that answers. Only the sender calls it, because the outbox may give its segments up.
func (t *tracker) follow() error {
	found, err := t.connect(t.ctx)
	if err == nil && t.outbox != nil {
		err = t.outbox.connected(found.id(), false)
	}
	if err == nil {
		t.server = found
	}
	return err
}

// learnCluster lets an outbox's files name their cluster, once the server has answered another call. The sender reports failures.
func (t *tracker) learnCluster(ctx context.Context) {
	if t.outbox == nil || t.outbox.progress().hasContact {
		return
	}
	if found, err := t.connect(ctx); err == nil {
		t.closing.RLock()
		defer t.closing.RUnlock()
		if !t.isClosed {
			_ = t.outbox.connected(found.id(), true)
		}
	}
}

// id returns the id of the server's cluster; empty if it hasn't told any.
func (s *server) id() string {
	if s.cluster == nil {
		return ""
	}
	return *s.cluster
}

// store sends a batch's entries, reports the refused ones, and takes the batch out of the box. It fails if the outcome of an entry is unknown.
func (t *tracker) store(next batch, entries []entry) error {
	if len(entries) > 0 {
		refused, err := t.sendEntries(entries)
		if err != nil {
			return err
		}
		t.refuse(refused, next)
	}
	for _, one := range next.entries {
		if one.isSettlement() {
			t.claims.Delete(string(one.text))
		}
	}
	return t.box.settle(next)
}

// sendEntries returns the entries that the server has refused; all others are stored.
func (t *tracker) sendEntries(entries []entry) (refused []refusedEntry, err error) {
	var events, settlements []entry
	// No attempt begins after 6/7 of the window, which is 30 of 35 days, or goes on after 13/14. The rest is for requests on their way.
	window, now := t.server.window, time.Now().Round(0) // the wall clock also runs while a machine sleeps
	left := window
	for _, one := range entries {
		age := max(now.Sub(one.queued), 0)
		if age >= window/7*6 {
			refused = append(refused, refusedEntry{one, "too_old", fmt.Sprintf(tooOld, window/time.Second), false})
			continue
		}
		if left = min(left, window/14*13-age); one.isSettlement() {
			settlements = append(settlements, one)
		} else {
			events = append(events, one)
		}
	}
	ctx, cancel := context.WithDeadline(t.ctx, now.Add(left))
	defer cancel()
	if t.outbox != nil && t.server.id() != "" {
		ctx = context.WithValue(ctx, clusterKey{}, t.server.id())
	}
	rejected, err := t.post(ctx, events)
	if refusal := ofSomeEvent(err); refusal != nil && refusal.Code != "" && len(entries) == 1 { // a proxy's refusal has no code
		rejected = []Rejected{{Code: refusal.Code, Detail: refusal.Detail}}
	} else if err != nil {
		return nil, err
	}
	for _, one := range rejected {
		refused = append(refused, refusedEntry{events[one.Index], one.Code, one.Detail, one.Curable})
	}
	for _, one := range settlements {
		err := t.settle(ctx, one)
		refusal, isRefused := refusalOf(one, err)
		if isRefused {
			refused, err = append(refused, refusal), nil
			if refusal.code == "not_allowed" {
				_, err = t.client.call(t.ctx, http.MethodPost, "/v1/events", nil, encoded("[]"), nil)
			}
		}
		if err != nil {
			return nil, err
		}
	}
	return refused, nil
}

func (t *tracker) settle(ctx context.Context, one entry) error {
	queued := settlementIn(one.text)
	document := struct {
		Settlement
		Time string `json:"time,omitempty"`
	}{Settlement: queued.Settlement}
	if time.Since(one.queued) > lateTime {
		document.Time = queued.CalledAt
	}
	ctx, cancel := context.WithTimeout(ctx, defaultTimeout)
	defer cancel()
	_, err := t.client.call(ctx, http.MethodPost, settlePath, nil, document, nil)
	return err
}

// post returns the events that the server has refused; all others are stored. It retries for some seconds.
func (t *tracker) post(ctx context.Context, entries []entry) ([]Rejected, error) {
	if len(entries) == 0 {
		return nil, nil
	}
	body := encoded{'['}
	for _, one := range entries {
		body = append(append(body, one.text...), ',')
	}
	body[len(body)-1] = ']'
	var answer struct{ Stored *int }
	ctx, cancel := context.WithTimeout(ctx, defaultTimeout)
	defer cancel()
	path := "/v1/events?whole=" + wholeValues
	if t.server.cluster != nil {
		path += "&partial=true"
	}
	_, err := t.client.call(ctx, http.MethodPost, path, nil, body, &answer)
	var refused *RejectedError
	isOutside := func(one Rejected) bool { return one.Index < 0 || one.Index >= len(entries) }
	switch {
	case errors.As(err, &refused) && errors.Is(err, ErrInvalid) && !slices.ContainsFunc(refused.Events, isOutside):
		return refused.Events, nil
	case err == nil && answer.Stored == nil:
		return nil, errForeign
	}
	return nil, err
}

// keep writes the curable refusals to kept files, and the others to refused.jsonl. It returns whether that has worked.
func (t *tracker) keep(refused []refusedEntry, sending int64) bool {
	if t.outbox == nil {
		return false
	}
	var final []refusedLine
	kept := map[string][]entry{}
	for _, one := range refused {
		if !one.isCurable {
			final = append(final, refusedLine{Code: one.code, Message: one.detail, Event: one.text})
		} else if !one.isSettlement() || len(settlementIn(one.text).Used) > 0 {
			kept[one.code] = append(kept[one.code], one.entry)
		}
	}
	var err error
	for cause, entries := range kept {
		err = errors.Join(err, t.outbox.keep(cause, entries, sending))
	}
	if len(final) > 0 {
		err = errors.Join(err, t.outbox.log(final))
	}
	if err != nil {
		t.options.onError(err) // a full disk must not keep the outbox from draining
	}
	return err == nil
}

func (t *tracker) refuse(refused []refusedEntry, from batch) {
	if len(refused) == 0 {
		return
	}
	isWritten := t.keep(refused, from.segmentBytes)
	for _, one := range refused {
		refusal := Refusal{Code: one.code, Detail: one.detail, IsKept: isWritten && one.isCurable}
		if one.isSettlement() {
			settlement := settlementIn(one.text).Settlement
			refusal.Settlement = &settlement
		} else {
			refusal.Event = trackedEvent(one.text)
		}
		t.options.onRefused(refusal)
	}
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.refused += len(refused)
}

// ofSomeEvent returns the server's refusal of a whole request if one event can have earned it, or else nil.
func ofSomeEvent(err error) *Error {
	var refusal *Error
	if !errors.As(err, &refusal) {
		return nil
	}
	if slices.Contains([]int{http.StatusBadRequest, http.StatusRequestEntityTooLarge}, refusal.Status) {
		return refusal
	}
	return nil
}
