package billing

import (
	"context"
	"net/http"
)

// WhatIfRequest says which plan is tried, on which accounts, and for how long.
type WhatIfRequest struct {
	Plan      Plan   `json:"plan"`                 // a changed plan, a new plan, or a stored version
	InsteadOf string `json:"instead_of,omitempty"` // the plan whose accounts are replayed; empty: Plan.Code
	Versions  []int  `json:"versions,omitempty"`   // only the subscribers of these versions; empty: all
	Months    *int   `json:"months,omitempty"`     // whole billing months before the current one, up to 12; nil: 3
	Limit     int    `json:"limit,omitempty"`      // accounts listed for each feature; 0: 100
}

// WhatIf is the last months of a plan's accounts, as they were and as they would have been. Amounts are text in units.
type WhatIf struct {
	Plan      string
	InsteadOf string `json:"instead_of"`
	Months    int
	Features  []WhatIfFeature
	Unknown   []WhatIfUnknown
}

// WhatIfFeature is a feature whose allowance changes.
type WhatIfFeature struct {
	Feature       string
	Accounts      int // that were replayed, regardless of Limit
	Worse, Better int
	Actual        WhatIfTotals
	WhatIf        WhatIfTotals    `json:"what_if"`
	Rows          []WhatIfAccount // the accounts that are hurt most come first
}

// WhatIfTotals is all accounts' last months of a feature under one plan.
type WhatIfTotals struct {
	AccountsOver        int `json:"accounts_over"`
	AccountsRefused     int `json:"accounts_refused"` // with usage beyond a limit, or beyond a new cap
	Over                string
	BeyondLimit         string `json:"beyond_limit"`           // the part of Over that a take refuses
	AccountsOverByMonth []int  `json:"accounts_over_by_month"` // the current month last
}

// WhatIfAccount is what has happened to an account's usage of a feature, and what would have happened.
type WhatIfAccount struct {
	Account string
	Effect  string // "worse", "same" or "better"
	Actual  WhatIfOutcome
	WhatIf  WhatIfOutcome `json:"what_if"`
	Caps    []WhatIfCap
}

// WhatIfOutcome is an account's last months under one plan.
type WhatIfOutcome struct {
	Months       []WhatIfMonth // the current month last
	Over         string
	BeyondLimit  string `json:"beyond_limit"`
	FromGrants   string `json:"from_grants"` // the usage that grants cover, such as prepaid credits
	Left         string // now; empty: unlimited
	OverFrom     string `json:"over_from"`      // the first day with overage, such as "2026-11-20"; empty: none
	RefusedFrom  string `json:"refused_from"`   // the first day with usage beyond the limit
	AreDaysExact bool   `json:"are_days_exact"` // false: the two days are estimates
}

// WhatIfMonth is an account's usage of a feature in one billing month. Used is Included plus Over.
type WhatIfMonth struct {
	Period               Period
	Used, Included, Over string
	BeyondLimit          string `json:"beyond_limit"`
}

// WhatIfCap is the usage that a new or changed cap would have refused, and in how many windows.
type WhatIfCap struct {
	Cap, Amount string
	Windows     int
	RefusedFrom string `json:"refused_from"`
}

// WhatIfUnknown is something that the replay can't know, and how many accounts it is known to concern.
type WhatIfUnknown struct {
	Kind, Feature, Cap string
	Accounts           int
	Message            string
}

// WhatIf replays the last months of a plan's accounts under another plan. It stores nothing.
func (p *Plans) WhatIf(ctx context.Context, request WhatIfRequest) (WhatIf, error) {
	var found WhatIf
	_, err := p.client.call(ctx, http.MethodPost, "/v1/what-if", nil, request, &found)
	return found, err
}
