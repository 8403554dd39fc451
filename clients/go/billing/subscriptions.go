package billing

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"time"
)

// Subscriptions puts accounts on plans, and takes them off.
type Subscriptions struct{ client *Client }

// When says when a change takes effect: Now, TermEnd, MonthEnd, or At an instant.
type When string

// The times of a change that need no instant.
const (
	Now      When = "now"
	TermEnd  When = "term_end"  // the end of the paid term
	MonthEnd When = "month_end" // the end of the subscription's running month
)

// At returns an instant in the past or the future as the time of a change.
func At(instant time.Time) When { return When(instant.UTC().Format(time.RFC3339Nano)) }

// FirstMonth chooses the allowance for the month of a change.
type FirstMonth string

// The allowances for the month of a change.
const (
	FirstMonthWhole    FirstMonth = "whole"    // the new plan's full amount
	FirstMonthProrated FirstMonth = "prorated" // the difference is added in proportion to the time left
	FirstMonthNew      FirstMonth = "new"      // a new term starts, with a full allowance
)

// AfterTrial says what follows a trial.
type AfterTrial string

// What may follow a trial.
const (
	AfterTrialEnd      AfterTrial = "end"      // the account returns to its former plan
	AfterTrialContinue AfterTrial = "continue" // the account stays on the plan
)

// SubscriptionState says whether a subscription is in effect.
type SubscriptionState string

// The states of a subscription.
const (
	SubscriptionActive    SubscriptionState = "active"
	SubscriptionTrial     SubscriptionState = "trial"
	SubscriptionScheduled SubscriptionState = "scheduled"
	SubscriptionPaused    SubscriptionState = "paused"
	SubscriptionEnded     SubscriptionState = "ended"
	SubscriptionDefault   SubscriptionState = "default" // the default plan, which needs no subscription
)

// Subscription is an account's subscription to a plan.
type Subscription struct {
	Account     string
	Plan        string
	Version     int
	Kind        PlanKind
	State       SubscriptionState
	Quantity    int64
	Overrides   map[string]Allowance
	StartedAt   time.Time        `json:"started_at"`
	TrialEndsAt time.Time        `json:"trial_ends_at"` // zero: it is no trial
	EndsAt      time.Time        `json:"ends_at"`       // when the account leaves the plan; zero: that isn't scheduled
	Next        *ScheduledChange // nil: nothing is scheduled
	Source      string
	Anchor      time.Time // from when the terms count; zero: they follow the billing months
	Term        Term
	TermEndsAt  time.Time `json:"term_ends_at"` // of the running term or trial; zero: none is running
}

// ScheduledChange is the next change of a subscription.
type ScheduledChange struct {
	At       time.Time
	Plan     string // empty: the subscription ends, or is paused
	Version  int
	Quantity int64
}

// SubscribeRequest names an account and the plan that it gets.
type SubscribeRequest struct {
	Account        string               `json:"account"` // a name, or a number as text
	Plan           string               `json:"plan"`
	Quantity       int64                `json:"quantity,omitempty"`    // seats or add-ons; 0: the account's quantity, or 1
	Overrides      map[string]Allowance `json:"overrides"`             // replace the plan's allowances; nil: they stay if the plan does
	When           When                 `json:"when,omitempty"`        // empty: only a downgrade waits for the term's end
	FirstMonth     FirstMonth           `json:"first_month,omitempty"` // empty: FirstMonthWhole
	TrialDays      int                  `json:"trial_days,omitempty"`
	TrialEndsAt    time.Time            `json:"-"`                     // in place of TrialDays
	AfterTrial     AfterTrial           `json:"after_trial,omitempty"` // empty: AfterTrialEnd
	EndsAt         time.Time            `json:"-"`                     // zero: never
	Version        int                  `json:"version,omitempty"`     // 0: a subscriber's own version, and otherwise the current one
	BillingDay     int                  `json:"billing_day,omitempty"` // for a first subscription or a new month; 0: the day on which it starts
	TimeZone       string               `json:"time_zone,omitempty"`   // for an account without a billing day; empty: UTC
	Source         string               `json:"source,omitempty"`      // a label for the system that manages the subscription
	Anchor         time.Time            `json:"-"`                     // an instant at which a term begins; zero: unchanged, or the billing months
	Term           Term                 `json:"term,omitempty"`        // empty: an earlier year stays, or the plan's holds
	IdempotencyKey string               `json:"-"`                     // as in VoidRequest
}

// ChangeSubscriptionRequest has other seats or overrides for a subscription.
type ChangeSubscriptionRequest struct {
	Account        string               `json:"account"`
	Plan           string               `json:"plan"`                  // that the account is on
	Quantity       int64                `json:"quantity,omitempty"`    // 0: unchanged
	Overrides      map[string]Allowance `json:"overrides"`             // nil: unchanged; an empty map removes them
	When           When                 `json:"when,omitempty"`        // empty: only a downgrade waits for the term's end
	FirstMonth     FirstMonth           `json:"first_month,omitempty"` // FirstMonthWhole, which is the default, or FirstMonthProrated
	IdempotencyKey string               `json:"-"`                     // as in VoidRequest
}

// PauseRequest chooses the subscriptions that are paused, or resumed.
type PauseRequest struct {
	Account        string `json:"account"`
	Plan           string `json:"plan,omitempty"` // empty: all plans, including add-ons
	When           When   `json:"when,omitempty"` // empty: now
	IdempotencyKey string `json:"-"`              // as in VoidRequest
}

// CancelRequest chooses the subscriptions that end.
type CancelRequest struct {
	Account        string `json:"account"`
	Plan           string `json:"plan,omitempty"` // empty: all plans, including add-ons
	When           When   `json:"when,omitempty"` // empty: the end of the paid term, or of the trial
	IdempotencyKey string `json:"-"`              // as in VoidRequest
}

// ChangeKind is a kind of scheduled change.
type ChangeKind string

// The kinds of scheduled changes.
const (
	ChangePlan         ChangeKind = "plan"
	ChangeQuantity     ChangeKind = "quantity"
	ChangeOverrides    ChangeKind = "overrides"
	ChangeCancellation ChangeKind = "cancellation"
	ChangeEnd          ChangeKind = "end" // the EndsAt of a contract
	ChangePause        ChangeKind = "pause"
)

// WithdrawRequest chooses the subscriptions whose scheduled changes are withdrawn.
type WithdrawRequest struct {
	Account        string     `json:"account"`
	Plan           string     `json:"plan,omitempty"` // empty: all plans
	Kind           ChangeKind `json:"kind,omitempty"` // empty: all but ChangeEnd
	IdempotencyKey string     `json:"-"`              // as in VoidRequest
}

// Subscribe puts an account on a plan, in place of any other plan of its group. If a downgrade has to wait, the result has the current
// plan, with the change in Next.
func (s *Subscriptions) Subscribe(ctx context.Context, request SubscribeRequest) (Subscription, error) {
	document := struct {
		SubscribeRequest
		TrialEndsAt *time.Time `json:"trial_ends_at"`
		EndsAt      *time.Time `json:"ends_at"`
		Anchor      *time.Time `json:"anchor,omitempty"`
	}{request, nilIf(request.TrialEndsAt.UTC(), time.Time{}), nilIf(request.EndsAt.UTC(), time.Time{}), nilIf(request.Anchor.UTC(), time.Time{})}
	var subscription Subscription
	err := s.client.write(ctx, request.IdempotencyKey, "/v1/subscriptions", nil, document, &subscription)
	return subscription, err
}

// Change changes seats or overrides, and leaves a trial and all else that is scheduled. The result is nil if a dated change has arrived
// before its subscription.
func (s *Subscriptions) Change(ctx context.Context, request ChangeSubscriptionRequest) (*Subscription, error) {
	var answer struct{ Subscription *Subscription }
	err := s.client.write(ctx, request.IdempotencyKey, "/v1/subscriptions/change", nil, request, &answer)
	return answer.Subscription, err
}

// Cancel ends subscriptions, and returns the account's subscriptions. The default plan holds afterwards, and other grants stay.
func (s *Subscriptions) Cancel(ctx context.Context, request CancelRequest) ([]Subscription, error) {
	return s.schedule(ctx, request.IdempotencyKey, "/v1/subscriptions/cancel", request)
}

// Pause pauses subscriptions, and returns the account's subscriptions, paused ones last. The default plan holds meanwhile.
func (s *Subscriptions) Pause(ctx context.Context, request PauseRequest) ([]Subscription, error) {
	return s.schedule(ctx, request.IdempotencyKey, "/v1/subscriptions/pause", request)
}

// Resume ends pauses, and returns the same as Pause.
func (s *Subscriptions) Resume(ctx context.Context, request PauseRequest) ([]Subscription, error) {
	return s.schedule(ctx, request.IdempotencyKey, "/v1/subscriptions/resume", request)
}

// WithdrawChange withdraws scheduled changes, and returns the account's subscriptions.
func (s *Subscriptions) WithdrawChange(ctx context.Context, request WithdrawRequest) ([]Subscription, error) {
	return s.schedule(ctx, request.IdempotencyKey, "/v1/subscriptions/withdraw", request)
}

func (s *Subscriptions) schedule(ctx context.Context, key, path string, request any) ([]Subscription, error) {
	var answer struct{ Subscriptions []Subscription }
	err := s.client.write(ctx, key, path, nil, request, &answer)
	return answer.Subscriptions, err
}

// List returns an account's current and scheduled subscriptions, base plans first, including the default plan if it holds.
func (s *Subscriptions) List(ctx context.Context, account string) ([]Subscription, error) {
	var answer struct{ Subscriptions []Subscription }
	err := s.client.readAccount(ctx, "/v1/subscriptions", account, &answer)
	return answer.Subscriptions, err
}

// ListWithPaused returns the same as List, followed by the account's paused subscriptions.
func (s *Subscriptions) ListWithPaused(ctx context.Context, account string) ([]Subscription, error) {
	var answer struct{ Subscriptions []Subscription }
	err := s.client.readAccount(ctx, "/v1/subscriptions", account, &answer, "include_paused")
	return answer.Subscriptions, err
}

// readAccount reads what a route has about one account. Each flag is a parameter that is true.
func (c *Client) readAccount(ctx context.Context, path, account string, answer any, flags ...string) error {
	if account == "" {
		return fmt.Errorf("%w: the account is empty", ErrInvalid)
	}
	query := url.Values{"account": {account}}
	for _, flag := range flags {
		query.Set(flag, "true")
	}
	_, err := c.call(ctx, http.MethodGet, path, query, nil, answer)
	return err
}
