package billing

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
)

// Entitlements returns an account's entitlement for every feature that the key covers, by the feature's code.
func (c *Client) Entitlements(ctx context.Context, account string) (map[string]Entitlement, error) {
	var answer struct{ Entitlements map[string]Entitlement }
	err := c.readAccount(ctx, "/v1/entitlements/all", account, &answer)
	return answer.Entitlements, err
}

// BalanceHistory returns how an account's balance of a feature has changed in a billing month. The month is as in BillsRequest.
func (c *Client) BalanceHistory(ctx context.Context, account, feature, month string) (BalanceHistory, error) {
	var history BalanceHistory
	if account == "" {
		return history, fmt.Errorf("%w: the account is empty", ErrInvalid)
	}
	query := url.Values{"account": {account}, "feature": {feature}}
	if month != "" {
		query.Set("period", month)
	}
	_, err := c.call(ctx, http.MethodGet, "/v1/balance-history", query, nil, &history)
	return history, err
}

// PaidCredits returns what all accounts have left of paid grants at the end of a calendar month, such as "2026-11". An empty month means now.
func (c *Client) PaidCredits(ctx context.Context, feature, month string) (PaidCredits, error) {
	query := url.Values{"feature": {feature}}
	if month != "" {
		query.Set("month", month)
	}
	var credits PaidCredits
	_, err := c.call(ctx, http.MethodGet, "/v1/paid-credits", query, nil, &credits)
	return credits, err
}

// RollForwardRequest chooses a roll-forward.
type RollForwardRequest struct {
	Month     string // A calendar month, such as "2026-11" or "last-month".
	Feature   string // Empty: all features.
	ByAccount bool   // Whether each account has its own lines, with the movements of each grant.
}

// RollForward returns how the paid credits have changed in a calendar month, in money.
func (c *Client) RollForward(ctx context.Context, request RollForwardRequest) (RollForward, error) {
	query := url.Values{"month": {request.Month}}
	if request.Feature != "" {
		query.Set("feature", request.Feature)
	}
	if request.ByAccount {
		query.Set("by_account", "true")
	}
	var found RollForward
	_, err := c.call(ctx, http.MethodGet, "/v1/roll-forward", query, nil, &found)
	return found, err
}
