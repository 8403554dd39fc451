package billing

import (
	"context"
	"time"
)

// VoidRequest names one event, by its ID or its Place.
type VoidRequest struct {
	AccountID      uint64
	Account        string // the account's name, in place of a number
	MetricCode     string
	ID             string
	Place          string
	Reason         string
	IdempotencyKey string // calls with the same key and content have the effect of one; empty: the client makes one, for its own retries
}

// Amendment says what is right about an event. What is left empty stays as it was.
type Amendment struct {
	Value      string // in units, such as "12.5"; of a metric without decimals, the whole number that Event.Value would have
	Timestamp  time.Time
	Properties map[string]*string // nil takes a property away
}

type eventToVoid struct {
	Account    string             `json:"account"`
	Metric     string             `json:"metric"`
	ID         string             `json:"id,omitempty"`
	Place      string             `json:"place,omitempty"`
	Reason     string             `json:"reason,omitempty"`
	Value      string             `json:"value,omitempty"`
	Time       string             `json:"time,omitempty"`
	Properties map[string]*string `json:"properties,omitempty"`
}

func (r VoidRequest) document() eventToVoid {
	return eventToVoid{Account: accountText(r.Account, r.AccountID), Metric: r.MetricCode, ID: r.ID, Place: r.Place, Reason: r.Reason}
}

// Void takes an event out of every total. Its ID is free again, so after a *WriteError repeat the call with the error's IdempotencyKey:
// without it, newer usage with that ID would be voided.
func (c *Client) Void(ctx context.Context, request VoidRequest) (Voided, error) {
	var voided Voided
	err := c.write(ctx, request.IdempotencyKey, "/v1/events/void", nil, request.document(), &voided)
	return voided, err
}

// Amend voids an event, and stores another one in its place. After a *WriteError, repeat the call as for Void.
func (c *Client) Amend(ctx context.Context, request VoidRequest, right Amendment) (Voided, error) {
	document := request.document()
	document.Value, document.Properties = right.Value, right.Properties
	if !right.Timestamp.IsZero() {
		document.Time = right.Timestamp.UTC().Format(time.RFC3339Nano)
	}
	var voided Voided
	err := c.write(ctx, request.IdempotencyKey, "/v1/events/amend", nil, document, &voided)
	return voided, err
}
