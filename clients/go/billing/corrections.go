package billing

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// Corrections voids or amends many events in one step.
type Corrections struct{ client *Client }

// Scope is one account, or all. An empty Scope is ErrInvalid: an account that is missing by mistake must not stand for all accounts.
type Scope struct {
	AccountID   uint64 // the account 0 is Account "0"
	Account     string // the account's name, in place of a number
	AllAccounts bool
}

// account returns the account as text; nil: all accounts.
func (s Scope) account() (*string, error) {
	if isNamed := s.Account != "" || s.AccountID != 0; isNamed == s.AllAccounts {
		return nil, fmt.Errorf("%w: either name an account or set AllAccounts", ErrInvalid)
	}
	if s.AllAccounts {
		return nil, nil
	}
	text := accountText(s.Account, s.AccountID)
	return &text, nil
}

func (s Scope) query() (url.Values, error) {
	account, err := s.account()
	if account == nil {
		return nil, err
	}
	return url.Values{"account": {*account}}, nil
}

// EventChoice chooses the events of a correction. They are voided, unless Value, Factor or Properties say how they are amended.
type EventChoice struct {
	Scope      Scope
	MetricCode string
	Period     Period              // it has no default
	Where      map[string][]string // by property the values, of which any will do
	IDPrefix   string
	Load       *string // only events of this load; "": of no load
	Repeats    bool    // only events that equal an earlier one in all but their IDs

	Value      string             // as Amendment.Value
	Factor     string             // such as "1000" or "1/1000"; no value is rounded
	Properties map[string]*string // nil takes a property away
}

// Preview is what Apply takes: an effect, and the choice as it was sent.
type Preview struct {
	Effect

	metricCode string
	choice     json.RawMessage // encoded, because the caller may change its maps
	period     json.RawMessage // by which the server sees whether a period such as the last month has moved on
}

// ApplyRequest names a correction.
type ApplyRequest struct {
	Name           string
	Reason         string
	Author         string
	WithLoad       string // a staged load that is applied in place of the events
	IdempotencyKey string // as in VoidRequest
}

// RevertRequest names a correction that is to end.
type RevertRequest struct {
	Scope          Scope
	MetricCode     string
	Name           string
	IdempotencyKey string // as in VoidRequest
}

type eventChoice struct {
	Account    *string             `json:"account"` // null: all accounts
	Period     string              `json:"period,omitempty"`
	From       string              `json:"from,omitempty"`
	To         string              `json:"to,omitempty"`
	BillingDay string              `json:"billing_day,omitempty"`
	Where      map[string][]string `json:"where,omitempty"`
	IDPrefix   string              `json:"id_prefix,omitempty"`
	Load       *string             `json:"load,omitempty"`
	Repeats    bool                `json:"repeats,omitempty"`
	Value      string              `json:"value,omitempty"`
	Factor     string              `json:"factor,omitempty"`
	Properties map[string]*string  `json:"properties"` // also if it is empty: left out, it would turn an amendment into a void
}

type newCorrection struct {
	eventChoice
	Name      string          `json:"name"`
	Reason    string          `json:"reason,omitempty"`
	Author    string          `json:"author,omitempty"`
	WithLoad  string          `json:"with_load,omitempty"`
	Until     map[int]int64   `json:"until"` // also if it is empty: left out, it would cover the events that came after the preview
	Previewed json.RawMessage `json:"previewed,omitempty"`
}

func (c EventChoice) document(now time.Time) ([]byte, error) {
	account, err := c.Scope.account()
	if err != nil {
		return nil, err
	}
	document := eventChoice{
		Account: account, Where: c.Where, IDPrefix: c.IDPrefix, Load: c.Load, Repeats: c.Repeats,
		Value: c.Value, Factor: c.Factor, Properties: c.Properties,
	}
	if c.Period.cycle > 0 { // its dates depend on the metric's time zone, which the server knows
		document.Period, document.BillingDay = "current", strconv.Itoa(c.Period.cycle)
		if c.Period.before > 0 {
			document.Period = "last"
		}
	} else {
		bounds := url.Values{}
		c.Period.set(bounds, now)
		document.Period, document.From, document.To = bounds.Get("period"), bounds.Get("from"), bounds.Get("to")
	}
	return json.Marshal(document)
}

func correctionsPath(code string) string {
	return "/v1/metrics/" + url.PathEscape(code) + "/corrections"
}

// Preview says which events a correction would cover, and which totals would change. Nothing changes. Many events need a context with a
// later deadline than the default.
func (c *Corrections) Preview(ctx context.Context, choice EventChoice) (Preview, error) {
	now, err := c.client.now(ctx)
	if err != nil {
		return Preview{}, err
	}
	document, err := choice.document(now)
	if err != nil {
		return Preview{}, err
	}
	var answer struct {
		Effect
		Period json.RawMessage
	}
	if _, err := c.client.call(ctx, http.MethodPost, correctionsPath(choice.MetricCode)+"/preview", nil, json.RawMessage(document), &answer); err != nil {
		return Preview{}, err
	}
	return Preview{Effect: answer.Effect, metricCode: choice.MetricCode, choice: document, period: answer.Period}, nil
}

// Apply puts a correction in force, for the events that were stored up to its preview. It may take longer than the context allows. The
// error is then a *WriteError: the server goes on by itself, and the same call again, with the error's IdempotencyKey, waits for it.
func (c *Corrections) Apply(ctx context.Context, preview Preview, request ApplyRequest) (Effect, error) {
	document := newCorrection{Name: request.Name, Reason: request.Reason, Author: request.Author, WithLoad: request.WithLoad, Until: preview.Until, Previewed: preview.period}
	if preview.Until == nil || json.Unmarshal(preview.choice, &document.eventChoice) != nil {
		return Effect{}, fmt.Errorf("%w: Apply takes what Preview has returned", ErrInvalid)
	}
	var effect Effect
	err := c.client.write(ctx, request.IdempotencyKey, correctionsPath(preview.metricCode), nil, document, &effect)
	return effect, err
}

// Revert ends a correction for good: its events count again, unless other corrections cover them. It may take longer than the context
// allows. The error is then a *WriteError, and the server goes on by itself.
func (c *Corrections) Revert(ctx context.Context, request RevertRequest) (Effect, error) {
	query, err := request.Scope.query()
	if err != nil {
		return Effect{}, err
	}
	path := correctionsPath(request.MetricCode) + "/" + url.PathEscape(request.Name) + "/revert"
	var effect Effect
	err = c.client.write(ctx, request.IdempotencyKey, path, query, nil, &effect)
	return effect, err
}

// List returns the corrections of a metric, the oldest first.
func (c *Corrections) List(ctx context.Context, scope Scope, code string) ([]Correction, error) {
	query, err := scope.query()
	if err != nil {
		return nil, err
	}
	var answer struct{ Corrections []Correction }
	_, err = c.client.call(ctx, http.MethodGet, correctionsPath(code), query, nil, &answer)
	return answer.Corrections, err
}
