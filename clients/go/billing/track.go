package billing

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"time"
)

const closeTimeout = 10 * time.Second

// Errors of tracked events that callers tell apart with errors.Is.
var (
	ErrOutboxFull    = errors.New("the outbox is full, and the event is not tracked")
	ErrOutboxDamaged = errors.New("the outbox is damaged")
	ErrRefused       = errors.New("tracked events are refused")
	ErrDropped       = errors.New("the outbox is full, and makes room for new events")
	ErrOtherCluster  = errors.New("the outbox has events for another cluster")
	ErrClosed        = errors.New("the client is closed")
)

// Refusal is a tracked event that the server has refused, or with the code "too_old" one whose id the server may have forgotten.
type Refusal struct {
	Event      Event
	Code       string
	Detail     string
	IsKept     bool        // whether the outbox keeps the event for `tallymark outbox resend`
	Settlement *Settlement // in place of Event, if a settlement is refused after its call has returned
}

// UnsentError says which tracked events were not known to be stored when the client was closed.
type UnsentError struct {
	Outbox      string       // the folder in which the events stay for the next client; empty without an outbox
	Events      []Event      // without an outbox: the events, with their ids and times, so that Ingest or Track counts each once
	Settlements []Settlement // without an outbox: the arguments for Settle
	Bytes       int64
	cause       error
}

func (e *UnsentError) Error() string {
	if e.Outbox == "" {
		return fmt.Sprintf("%d tracked events may not be stored, so send them again: %v", len(e.Events)+len(e.Settlements), e.cause)
	}
	return fmt.Sprintf("%d bytes of tracked events stay in the outbox %s, for the next client to send: %v", e.Bytes, e.Outbox, e.cause)
}

// Unwrap returns the cause, such as ErrUnavailable.
func (e *UnsentError) Unwrap() error { return e.cause }

// trackOptions are what the options of New say about Track.
type trackOptions struct {
	outbox      *string
	outboxBytes *int64
	onRefused   func(Refusal)
	onError     func(error)
}

// WithOutbox keeps tracked events in a folder on a local disk, where they survive the process. Processes whose keys have
// the same rights may share the folder, and send what a dead one left.
func WithOutbox(folder string) Option { return func(c *Client) { c.tracking.outbox = &folder } }

// WithOutboxBytes limits the size of the events in the outbox, from 64 KiB to 4 GiB. The default is 256 MiB, about 1.5 million events.
func WithOutboxBytes(size int64) Option { return func(c *Client) { c.tracking.outboxBytes = &size } }

// WithOnRefused reports each refused tracked event to a function, in place of log/slog. The sender waits for the function, which
// therefore must not call Flush, Close or Shutdown.
func WithOnRefused(report func(Refusal)) Option {
	return func(c *Client) { c.tracking.onRefused = report }
}

// WithOnError reports failures in the background of Track to a function, in place of log/slog: a long outage, a key that the server
// doesn't take, a damaged outbox. Several goroutines may call the function, which must not call Flush, Close or Shutdown.
func WithOnError(report func(error)) Option { return func(c *Client) { c.tracking.onError = report } }

func (o trackOptions) build(client *Client) (*tracker, error) {
	if o.onError == nil {
		o.onError = func(err error) { slog.Error("tallymark: tracking fails", "error", err) }
	}
	if o.onRefused == nil {
		o.onRefused = func(one Refusal) {
			slog.Error("tallymark: a tracked event is refused", "code", one.Code, "detail", one.Detail, "event", one.Event, "settlement", one.Settlement, "kept", one.IsKept)
		}
	}
	if o.outbox == nil {
		if o.outboxBytes != nil {
			return nil, fmt.Errorf("%w: WithOutboxBytes needs WithOutbox", ErrInvalid)
		}
		return newTracker(client, nil, o), nil
	}
	size := int64(outboxBytesDefault)
	if o.outboxBytes != nil {
		size = *o.outboxBytes
	}
	folder, err := openOutbox(*o.outbox, size, client.addresses)
	if err != nil {
		return nil, err
	}
	return newTracker(client, folder, o), nil
}

// Track queues an event, in the outbox if there is one, and returns without waiting for a server. The event gets an ID and the time of the
// call unless it has them, and is retried through any outage. After an error, such as ErrOutboxFull, the event is not tracked.
func (c *Client) Track(one Event) error {
	if one.MetricCode == "" {
		return fmt.Errorf("%w: an event needs a MetricCode", ErrInvalid)
	}
	now := time.Now()
	if one.ID == "" {
		one.ID = newID()
	}
	document := one.document()
	if document.Time == "" {
		document.Time = ownTime(now)
	}
	text, err := json.Marshal(document)
	if err != nil {
		return err
	}
	if len(text) > eventBytesMax {
		return fmt.Errorf("%w: the event has %d bytes, far more than the server takes", ErrInvalid, len(text))
	}
	return c.tracker.add(entry{text, now})
}

// Flush waits until the events tracked so far, and those that dead clients left in the outbox, are stored or refused. It returns ErrRefused
// or ErrOutboxDamaged for such events since the last Flush. If the context ends first, the events stay queued.
func (c *Client) Flush(ctx context.Context) error { return c.tracker.flush(ctx) }

// Close is Shutdown with a timeout of 10 seconds.
func (c *Client) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	return c.Shutdown(ctx)
}

// Shutdown ends tracking, flushes until the context ends, and gives up idle connections. An *UnsentError says what is left.
func (c *Client) Shutdown(ctx context.Context) error {
	defer c.http.CloseIdleConnections()
	return c.tracker.close(ctx)
}

// trackedEvent returns the event whose text Track has made.
func trackedEvent(text []byte) Event {
	var one event
	_ = json.Unmarshal(text, &one) // Track has marshalled it, and a checksum has guarded it since
	found := Event{MetricCode: one.Metric, Properties: one.Properties, OperationType: one.Operation, ID: one.ID}
	found.Value, _ = strconv.ParseInt(one.Value, 10, 64)
	found.Timestamp, _ = time.Parse(time.RFC3339Nano, one.Time)
	if number, err := strconv.ParseUint(one.Account, 10, 64); err == nil && accountText("", number) == one.Account {
		found.AccountID = number
	} else {
		found.Account = one.Account
	}
	return found
}
