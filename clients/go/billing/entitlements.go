package billing

import (
	"context"
)

// Entitlements returns an account's entitlement for every feature that the key covers, by the feature's code.
func (c *Client) Entitlements(ctx context.Context, account string) (map[string]Entitlement, error) {
	var answer struct{ Entitlements map[string]Entitlement }
	err := c.readAccount(ctx, "/v1/entitlements/all", account, &answer)
	return answer.Entitlements, err
}
