package billing

import (
	"context"
	"net/http"
)

// TokenRequest names the account that a customer token reads.
type TokenRequest struct {
	Account   string `json:"account"`
	ExpiresIn int    `json:"expires_in,omitempty"` // seconds; 0: one hour
	SetsCaps  bool   `json:"sets_caps,omitempty"`  // the customer may set their own caps; the client's key needs the right credit
}

// Token returns a customer token, which a customer uses like a key.
func (c *Client) Token(ctx context.Context, request TokenRequest) (string, error) {
	var answer struct{ Token string }
	_, err := c.call(ctx, http.MethodPost, "/v1/tokens", nil, request, &answer)
	return answer.Token, err
}
