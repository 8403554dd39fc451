package billing

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"
)

const (
	requestEvents = 10_000
	pageEvents    = 1_000
)

// OperationType says what an event does to the set of a metric that counts distinct values.
type OperationType string

// The operations.
const (
	OperationNone   OperationType = "none"
	OperationAdd    OperationType = "add"
	OperationRemove OperationType = "remove"
)

// DeliveryMode is taken for programs that set it. Every event is on disk before Ingest returns.
type DeliveryMode int

// The delivery modes.
const (
	DeliveryAsync DeliveryMode = iota
	DeliverySync
)

// Event is something that a customer has used.
type Event struct {
	AccountID     uint64
	Account       string // the account's name, in place of a number
	MetricCode    string
	Value         int64 // what Scale returns; of a metric with decimals of its own, whole numbers of its smallest part
	Timestamp     time.Time
	Properties    map[string]string
	OperationType OperationType
	DeliveryMode  DeliveryMode
	ID            string // an event with the same id counts once; empty: the client makes one, for its own retries
}

// Result says what became of events.
type Result struct {
	NStored     int           // by this call
	NDuplicates int           // events that were there already
	Offsets     map[int]int64 // nil: the HTTP API doesn't tell where events lie
}

// Rejected is an event that is not stored.
type Rejected struct {
	Index   int // among the events of the call
	Code    string
	Detail  string
	Curable bool // whether the event can be stored once the cause is gone
}

// RejectedError lists events that are not stored; all others of the call are.
type RejectedError struct {
	Events []Rejected
	Stored int // events of the call that are in the log
	cause  error
}

func (e *RejectedError) Error() string { return e.cause.Error() }

// Unwrap returns the server's refusal.
func (e *RejectedError) Unwrap() error { return e.cause }

// IngestError says that events of a call may not be stored: the server refused the request, or didn't answer in time. Where no answer
// came, they may be stored as well. Each of them that was sent has an ID, so Ingest takes them again, and none counts twice.
type IngestError struct {
	Events []Event
	cause  error
}

func (e *IngestError) Error() string { return e.cause.Error() }

// Unwrap returns the cause, such as ErrUnavailable.
func (e *IngestError) Unwrap() error { return e.cause }

type event struct {
	Account    string            `json:"account"`
	Metric     string            `json:"metric"`
	Value      string            `json:"value"`
	Time       string            `json:"time,omitempty"`
	StoredAt   string            `json:"stored_at,omitempty"`
	ID         string            `json:"id,omitempty"`
	Properties map[string]string `json:"properties,omitempty"`
	Operation  OperationType     `json:"operation,omitempty"`
}

// document returns an event as the HTTP API takes it.
func (e *Event) document() event {
	found := event{
		Account: accountText(e.Account, e.AccountID), Metric: e.MetricCode, Value: strconv.FormatInt(e.Value, 10),
		ID: e.ID, Properties: e.Properties, Operation: e.OperationType,
	}
	if !e.Timestamp.IsZero() {
		found.Time = e.Timestamp.UTC().Format(time.RFC3339Nano)
	}
	return found
}

func accountText(name string, number uint64) string {
	if name != "" {
		return name
	}
	return strconv.FormatUint(number, 10)
}

// Ingest stores events, and returns once they are on the disks of a majority. A *RejectedError names events that are refused. Any other
// error is an *IngestError, with the events that may not be stored.
func (c *Client) Ingest(ctx context.Context, events []Event) (Result, error) {
	var result Result
	var rejected *RejectedError
	for first := 0; first < len(events); first += requestEvents {
		part := slices.Clone(events[first:min(first+requestEvents, len(events))])
		document := make([]event, len(part))
		for number := range part {
			one := &part[number]
			if one.ID == "" {
				one.ID = newID()
			}
			document[number] = one.document()
		}
		var answer struct{ Stored, Duplicates int }
		_, err := c.call(ctx, http.MethodPost, "/v1/events", url.Values{"whole": {wholeValues}}, document, &answer)
		var refused *RejectedError
		if errors.As(err, &refused) {
			answer.Stored = refused.Stored
			if rejected == nil {
				rejected = &RejectedError{cause: refused.cause}
			}
			for _, one := range refused.Events {
				one.Index += first
				rejected.Events = append(rejected.Events, one)
			}
			rejected.Stored += refused.Stored
		} else if err != nil {
			open := &IngestError{Events: append(part, events[first+len(part):]...), cause: err}
			if rejected != nil {
				return result, errors.Join(open, rejected)
			}
			return result, open
		}
		result.NStored += answer.Stored
		result.NDuplicates += answer.Duplicates
	}
	if rejected != nil {
		return result, rejected
	}
	return result, nil
}

func newID() string {
	var random [16]byte
	if _, err := rand.Read(random[:]); err != nil {
		panic(fmt.Sprintf("the system has no random numbers: %v", err))
	}
	return hex.EncodeToString(random[:])
}

// ListEvents returns an account's events that are timed in [start, end), in the order of storing.
func (c *Client) ListEvents(ctx context.Context, account uint64, start, end time.Time) ([]Event, error) {
	query := url.Values{
		"account": {strconv.FormatUint(account, 10)}, "limit": {strconv.Itoa(pageEvents)}, "whole": {wholeValues},
		"from": {start.UTC().Format(time.RFC3339Nano)}, "to": {end.UTC().Format(time.RFC3339Nano)},
	}
	var found []Event
	for {
		var page struct {
			Events []event
			Cursor string
		}
		if _, err := c.call(ctx, http.MethodGet, "/v1/events", query, nil, &page); err != nil {
			return nil, err
		}
		for _, one := range page.Events {
			at, err := time.Parse(time.RFC3339Nano, one.Time)
			if err != nil {
				return nil, err
			}
			value, _ := whole(one.Value, 0) // a distinct text has no number
			found = append(found, Event{
				AccountID: account, MetricCode: one.Metric, Value: value, Timestamp: at, Properties: one.Properties,
				OperationType: one.Operation, ID: one.ID,
			})
		}
		if page.Cursor == "" {
			return found, nil
		}
		query.Set("cursor", page.Cursor)
	}
}
