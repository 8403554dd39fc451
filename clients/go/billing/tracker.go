package billing

// The tracker sends tracked events from a box, and retries through any outage. An event leaves the box only once it is stored or its
// refusal is reported. Its text, with its id and time, never changes, so every sending after the first is a duplicate.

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
}

// batch is what one request sends.
type batch struct {
	entries []entry
	segment *segment // of an outbox
	size    int64    // in the segment
	damage  error    // set if the batch stands for unreadable bytes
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

	window *time.Duration // for which the server remembers ids; nil until it has told. Only the sender uses it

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
	for mark := t.box.progress().added; ; {
		t.mutex.Lock()
		changed := t.changed
		t.mutex.Unlock()
		if now := t.box.progress(); now.settled >= mark && !now.hasAdopted {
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
	mark, most, pause := t.box.progress().added, trackedEvents, firstPause
	for now := t.box.progress(); now.settled < mark || now.hasAdopted; now = t.box.progress() {
		var next batch
		err := t.learnWindow()
		if err == nil {
			next, err = t.box.next(most)
		}
		if err == nil {
			err = t.store(next)
		}
		if t.ctx.Err() != nil {
			return
		}
		if ofSomeEvent(err) != nil && len(next.entries) > 1 {
			most = len(next.entries) / 2 // the other events are not to blame
			continue
		}
		t.note(err)
		if err == nil {
			most, pause = min(2*most, trackedEvents), firstPause
		} else if t.pause(pause/2 + rand.N(pause)) {
			pause = min(2*pause, longestPause)
		}
	}
}

// note tells waiting callers the outcome of an attempt, and reports a failure once.
func (t *tracker) note(err error) {
	t.mutex.Lock()
	last := t.failure
	t.failure = err
	close(t.changed)
	t.changed = make(chan struct{})
	t.mutex.Unlock()
	if err != nil && (last == nil || errors.Is(err, ErrUnavailable) != errors.Is(last, ErrUnavailable)) {
		t.options.onError(fmt.Errorf("tracked events wait, and are retried: %w", err))
	}
}

// learnWindow asks the server once. A key that may store no events fails here, which is no fault of the events: they wait.
func (t *tracker) learnWindow() error {
	if t.window != nil {
		return nil
	}
	var answer struct {
		Stored  *int
		Seconds *int64 `json:"dedup_window_seconds"`
	}
	if _, err := t.client.call(t.ctx, http.MethodPost, "/v1/events", nil, encoded("[]"), &answer); err != nil {
		return err
	}
	if answer.Stored == nil {
		return errForeign
	}
	window := windowDefault
	if answer.Seconds != nil {
		window = time.Duration(*answer.Seconds) * time.Second
	}
	t.window = &window
	return nil
}

// store sends a batch, reports its refused events, and takes it out of the box. It fails if the outcome of an event is unknown.
func (t *tracker) store(next batch) error {
	if next.damage != nil {
		t.options.onError(next.damage)
		t.mutex.Lock()
		t.damage = next.damage
		t.mutex.Unlock()
	}
	var fresh []entry
	var refused []refusedLine
	// No attempt begins after 6/7 of the window, which is 30 of 35 days, or goes on after 13/14. The rest is for requests on their way.
	window, attempt, now := *t.window, defaultTimeout, time.Now().Round(0) // the wall clock also runs while a machine sleeps
	for _, one := range next.entries {
		if age := max(now.Sub(one.queued), 0); age >= window/7*6 {
			refused = append(refused, refusedLine{Code: "too_old", Message: fmt.Sprintf(tooOld, window/time.Second), Event: one.text})
		} else {
			fresh, attempt = append(fresh, one), min(attempt, window/14*13-age)
		}
	}
	rejected, err := t.post(fresh, now.Add(attempt))
	if refusal := ofSomeEvent(err); refusal != nil && refusal.Code != "" && len(next.entries) == 1 { // a proxy's refusal has no code
		rejected = []Rejected{{Code: refusal.Code, Detail: refusal.Detail}}
	} else if err != nil {
		return err
	}
	for _, one := range rejected {
		refused = append(refused, refusedLine{Code: one.Code, Message: one.Detail, Event: fresh[one.Index].text})
	}
	t.refuse(refused)
	return t.box.settle(next)
}

// post returns the events that the server has refused; all others are stored. It retries until the deadline.
func (t *tracker) post(entries []entry, deadline time.Time) ([]Rejected, error) {
	if len(entries) == 0 {
		return nil, nil
	}
	body := encoded{'['}
	for _, one := range entries {
		body = append(append(body, one.text...), ',')
	}
	body[len(body)-1] = ']'
	var answer struct{ Stored *int }
	ctx, cancel := context.WithDeadline(t.ctx, deadline)
	defer cancel()
	_, err := t.client.call(ctx, http.MethodPost, "/v1/events?whole="+wholeValues, nil, body, &answer)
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

func (t *tracker) refuse(lines []refusedLine) {
	if len(lines) == 0 {
		return
	}
	if t.outbox != nil {
		if err := t.outbox.keep(lines); err != nil {
			t.options.onError(err) // a full disk must not keep the outbox from draining
		}
	}
	for _, line := range lines {
		t.options.onRefused(Refusal{Event: trackedEvent(line.Event), Code: line.Code, Detail: line.Message})
	}
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.refused += len(lines)
}

// ofSomeEvent returns the server's refusal of a whole request if one event can have earned it, or else nil.
func ofSomeEvent(err error) *Error {
	var refusal *Error
	if !errors.As(err, &refusal) {
		return nil
	}
	if slices.Contains([]int{http.StatusBadRequest, http.StatusForbidden, http.StatusRequestEntityTooLarge}, refusal.Status) {
		return refusal
	}
	return nil
}
