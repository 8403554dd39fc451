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
