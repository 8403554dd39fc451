package billing

import (
	"context"
	"net/http"
)

// Token returns a customer token, which a customer uses like a key.
func (c *Client) Token(ctx context.Context, request TokenRequest) (string, error) {
	var answer struct{ Token string }
	_, err := c.call(ctx, http.MethodPost, "/v1/tokens", nil, request, &answer)
	return answer.Token, err
}
