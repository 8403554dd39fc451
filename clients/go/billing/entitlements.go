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
	Left       string    // empty: unlimited
	Used       string    // what grants have covered
	Held       string    // by reservations; Left excludes it
	Overage    string    // usage that no grant covered
	RolledOver string    `json:"rolled_over"` // what earlier months have carried into this month, used or not
	ResetsAt   time.Time `json:"resets_at"`   // zero: never
	AsOf       time.Time `json:"as_of"`
	Limit      Limit
	MaxOverage string    `json:"max_overage"` // empty: no maximum
	Unit       string    // of the amounts, such as "USD"; empty: none
	TotalUsed  string    `json:"total_used"` // Used plus Overage: what a bill calls used
	Amount     string    // what the active grants give in their current windows; empty: unlimited
	Name       string    // of the feature, for display; empty: none
	IsSwitch   bool      `json:"is_switch"` // no metric draws on the feature
	Estimate   *Estimate // nil while there is too little recent usage to go by
}

// Estimate is what happens if an account goes on at its recent pace.
type Estimate struct {
	PerDay      string    `json:"per_day"`     // the average usage on the last complete days
	RunsOutAt   time.Time `json:"runs_out_at"` // zero: the grants last, are unlimited, or have run out already
	HasRunOut   bool      `json:"has_run_out"` // nothing is left, or takes are refused with less than a day's usage left
	MonthTotal  string    `json:"month_total"` // the usage, with overage, at which the billing month will end
	MonthEndsAt time.Time `json:"month_ends_at"`
	Days        int       // on which the pace rests
}

// Entitlements returns an account's entitlement for every feature that the key covers, by the feature's code.
func (c *Client) Entitlements(ctx context.Context, account string) (map[string]Entitlement, error) {
	var answer struct{ Entitlements map[string]Entitlement }
	err := c.readAccount(ctx, "/v1/entitlements/all", account, &answer)
	return answer.Entitlements, err
}
