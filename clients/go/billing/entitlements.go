package billing

import (
	"context"
	"time"
)

// Entitlement is what an account may use of a feature now. Amounts are text in units, as Aggregate.Total is.
type Entitlement struct {
	Account    string
	Feature    string
	Allowed    bool
	Left       string // empty: unlimited
	Used       string
	Held       string    // by reservations; Left excludes it
	Overage    string    // usage that no grant covered
	RolledOver string    `json:"rolled_over"` // what earlier months have carried into this month, used or not
	ResetsAt   time.Time `json:"resets_at"`   // zero: never
	AsOf       time.Time `json:"as_of"`
	Limit      Limit
	MaxOverage string `json:"max_overage"` // empty: no maximum
	Unit       string // of the amounts, such as "USD"; empty: none
}

// Entitlements returns an account's entitlement for every feature that the key covers, by the feature's code.
func (c *Client) Entitlements(ctx context.Context, account string) (map[string]Entitlement, error) {
	var answer struct{ Entitlements map[string]Entitlement }
	err := c.readAccount(ctx, "/v1/entitlements/all", account, &answer)
	return answer.Entitlements, err
}
