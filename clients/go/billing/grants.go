package billing

import (
	"context"
	"fmt"
	"net/http"
	"time"
)

// GrantRequest gives an account an amount of a feature. Amounts are text in units.
type GrantRequest struct {
	Account    string    `json:"account"`
	Feature    string    `json:"feature"`
	Amount     string    `json:"-"`               // such as "10", or Unlimited
	ID         string    `json:"id"`              // makes only one grant, however often it is sent; empty: each call makes a grant
	Every      Every     `json:"every,omitempty"` // empty: a one-time grant
	StartsAt   time.Time `json:"-"`               // zero: now
	ExpiresAt  time.Time `json:"-"`               // zero: never
	Limit      Limit     `json:"limit,omitempty"` // empty: LimitHard
	MaxOverage string    `json:"max_overage,omitempty"`
	Paid       bool      `json:"paid,omitempty"`  // whether the customer has bought the amount
	Label      string    `json:"label,omitempty"` // what the customer sees, such as "Top-up"

	// Of grants that expire together, the one with the lowest number is used first: 0 to 100. Nil means 50.
	Priority *int `json:"priority,omitempty"`

	// The payment of a one-time grant. With any of these fields, the grant is paid.
	Price    string    `json:"price,omitempty"`     // money without tax, such as "9.90"
	Currency string    `json:"currency,omitempty"`  // of the price, such as "USD"
	PaidAt   time.Time `json:"-"`                   // zero: now, or the grant's start if that is earlier
	StripeID string    `json:"stripe_id,omitempty"` // of the PaymentIntent, whose refunds and disputes are then followed
}

// Grant creates a grant. It returns ErrAlreadyExists if the account has a grant with this ID on other terms.
func (c *Client) Grant(ctx context.Context, request GrantRequest) error {
	if request.Amount == "" {
		return fmt.Errorf("%w: a grant needs an Amount, or Unlimited", ErrInvalid)
	}
	if request.ID == "" {
		request.ID = newID()
	}
	if request.Every == Once {
		request.Every = ""
	}
	document := struct {
		GrantRequest
		Amount    *string    `json:"amount"`
		StartsAt  *time.Time `json:"starts_at"`
		ExpiresAt *time.Time `json:"expires_at"`
		PaidAt    *time.Time `json:"paid_at,omitempty"`
	}{request, nilIf(request.Amount, Unlimited), nilIf(request.StartsAt.UTC(), time.Time{}), nilIf(request.ExpiresAt.UTC(), time.Time{}),
		nilIf(request.PaidAt.UTC(), time.Time{})}
	_, err := c.send(ctx, newID(), http.MethodPost, "/v1/grants", nil, document, nil)
	return err
}
