package billing

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"
)

// Bills reads what accounts are billed for, and closes months.
type Bills struct{ client *Client }

// BillState says whether a bill may still change.
type BillState string

// The states of a bill.
const (
	BillRunning BillState = "running"
	BillEnded   BillState = "ended"
	BillClosed  BillState = "closed"
)

// Bill is an account's quantities for one of its billing periods. Amounts are text in units, as Aggregate.Total is.
type Bill struct {
	Account     string
	Month       string // in which the period ends, such as "2026-11"
	Period      Period
	State       BillState
	ClosedAt    time.Time `json:"closed_at"`
	IsChanging  bool      `json:"is_changing"` // an operation or a recount is under way: read the bill again
	Plans       []PlanLine
	Usage       []UsageLine
	Features    []FeatureLine
	Adjustments []AdjustmentLine
}

// PlanLine is a part of a bill's period in which the account was on a plan. In an adjustment, Quantity and Features are
// differences.
type PlanLine struct {
	Plan      string
	Version   int
	Period    Period
	Quantity  int64
	Term      Term
	IsTrial   bool   `json:"is_trial"`
	IsDefault bool   `json:"is_default"` // the account had no subscription, so the default plan held
	Account   string // that had the plan: the bill's account, or a joined account
	Features  []PlanFeature
}

// PlanFeature is the use of a feature during a plan line. Included is what the plan's own allowance covered.
type PlanFeature struct {
	Feature              string
	Used, Included, Over string
	OverHardLimit        string `json:"over_hard_limit"`
}

// GroupTotal is a total for some dimension values. A value is a string, nil for a missing property, or {"other": true}.
type GroupTotal struct {
	Group map[string]any
	Total string
}

// UsageShare is what one of several joined accounts adds to a line.
type UsageShare struct {
	Account string
	Total   string
	Count   int64
}

// UsageLine is the usage of a metric.
type UsageLine struct {
	MetricCode string `json:"metric"`
	Period     Period
	Total      string
	Count      int64
	Groups     []GroupTotal // nil: not asked for, or not known
	Accounts   []UsageShare
}

// FeatureShare is an account's month of a feature: Included and Over add up to Used.
type FeatureShare struct {
	Account              string
	Period               Period
	Used, Included, Over string
}

// FeatureLine is the use of a feature.
type FeatureLine struct {
	FeatureShare
	Feature       string
	OverHardLimit string `json:"over_hard_limit"` // the part of Over that came under a hard limit
	Accounts      []FeatureShare
	Unit          string // of the amounts, such as "USD"; empty: none
}

// AdjustmentLine is a change of an earlier bill's line. For a feature, the TotalChange is that of its overage.
type AdjustmentLine struct {
	TotalChange
	ID            string
	Feature       string // empty for a metric's line
	Included      string // the change of what the feature's grants have covered
	OverHardLimit string `json:"over_hard_limit"`
	Groups        []GroupTotal
	Plans         []PlanLine // the differences of a feature's usage, or for the metric "tallymark.plans" of quantities
	Correction    string     // empty: the cause is late usage, a load, or several changes
	IsRevert      bool       `json:"is_revert"`
	Unit          string     // of a feature's amounts, such as "USD"; empty: none
}

// BillsRequest chooses bills.
type BillsRequest struct {
	Scope   Scope
	Month   string // such as "2026-11", or "current", "last" or "last-month"; empty: "current"
	GroupBy []string
}

// CloseRequest chooses the bills to close.
type CloseRequest struct {
	Scope          Scope
	Month          string // such as "2026-11", or "last-month"
	IdempotencyKey string // as in VoidRequest
}

// Closed is what a closing has done.
type Closed struct {
	Closed       int64
	ClosedBefore int64             `json:"closed_before"`
	Running      int64             // these stay open
	Unanswered   map[string]string // by account, why its bill can't be made and stays open
}

// List returns the bills whose last instants lie in a month. Where the bills of some accounts can't be made, it returns the others, and an
// error that is ErrInvalid.
func (b *Bills) List(ctx context.Context, request BillsRequest) ([]Bill, error) {
	account, err := request.Scope.account()
	if err != nil {
		return nil, err
	}
	query := url.Values{"group_by": {strings.Join(request.GroupBy, ",")}}
	if account != nil {
		query.Set("account", *account)
	}
	if request.Month != "" {
		query.Set("period", request.Month)
	}
	var bills []Bill
	var unanswered error
	for {
		var page struct {
			Bills      []Bill
			Unanswered map[string]string
			Next       string
		}
		if _, err := b.client.call(ctx, http.MethodGet, "/v1/bills", query, nil, &page); err != nil {
			return nil, err
		}
		bills = append(bills, page.Bills...)
		for name, reason := range page.Unanswered {
			unanswered = fmt.Errorf("%w: the bill of %s can't be made: %s", ErrInvalid, name, reason)
		}
		if page.Next == "" {
			return bills, unanswered
		}
		query.Set("cursor", page.Next)
	}
}

// Get returns an account's bill of a month. It is ErrInvalid where none of the account's periods ends in the month, or two do.
func (b *Bills) Get(ctx context.Context, account, month string) (Bill, error) {
	bills, err := b.List(ctx, BillsRequest{Scope: Scope{Account: account}, Month: month})
	if err != nil {
		return Bill{}, err
	}
	if len(bills) != 1 {
		return Bill{}, fmt.Errorf("%w: %d bills of the account end in %s: List returns all of them", ErrInvalid, len(bills), month)
	}
	return bills[0], nil
}

// Close closes the bills of a month that have ended. A closed bill never changes. After a *WriteError the server goes on by itself.
func (b *Bills) Close(ctx context.Context, request CloseRequest) (Closed, error) {
	account, err := request.Scope.account()
	if err != nil {
		return Closed{}, err
	}
	var closed Closed
	err = b.client.write(ctx, request.IdempotencyKey, "/v1/bills/close", nil, map[string]any{"month": request.Month, "account": account}, &closed)
	return closed, err
}
