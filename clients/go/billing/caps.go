package billing

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

// Caps sets the caps of single accounts, and reads how much of their caps they have used.
type Caps struct{ client *Client }

// capFields is a Cap without its JSON methods.
type capFields Cap

// MarshalJSON writes Unlimited as null, as the HTTP API has it.
func (c Cap) MarshalJSON() ([]byte, error) {
	if c.Amount == "" {
		return nil, fmt.Errorf("%w: a cap needs an Amount, or Unlimited", ErrInvalid)
	}
	amounts := make(map[string]*string, len(c.Amounts))
	for value, amount := range c.Amounts {
		amounts[value] = nilIf(amount, Unlimited)
	}
	return json.Marshal(struct {
		capFields
		Amount  *string            `json:"amount"`
		Amounts map[string]*string `json:"amounts,omitempty"`
	}{capFields(c), nilIf(c.Amount, Unlimited), amounts})
}

// UnmarshalJSON undoes MarshalJSON.
func (c *Cap) UnmarshalJSON(text []byte) error {
	*c = Cap{Amount: Unlimited} // a null leaves a string as it is
	err := json.Unmarshal(text, (*capFields)(c))
	for value, amount := range c.Amounts {
		if amount == "" {
			c.Amounts[value] = Unlimited
		}
	}
	return err
}

// ListCapsRequest chooses an account's caps.
type ListCapsRequest struct {
	Account string
	Feature string // empty: all features that the key covers
	Value   string // for caps with Per: only this value, such as one member
	Limit   int    // the most values of each cap; 0: 100
}

// List returns the caps that hold for an account, with what is used and left of each.
func (c *Caps) List(ctx context.Context, request ListCapsRequest) ([]CapState, error) {
	if request.Account == "" {
		return nil, fmt.Errorf("%w: the account is empty", ErrInvalid)
	}
	query := url.Values{"account": {request.Account}}
	if request.Feature != "" {
		query.Set("feature", request.Feature)
	}
	if request.Value != "" {
		query.Set("value", request.Value)
	}
	if request.Limit != 0 {
		query.Set("limit", strconv.Itoa(request.Limit))
	}
	var answer struct{ Caps []CapState }
	_, err := c.client.call(ctx, http.MethodGet, "/v1/caps", query, nil, &answer)
	return answer.Caps, err
}

// Set gives an account a cap, in place of the feature's or the plan's cap with the same code. It returns the account's caps of the feature.
func (c *Caps) Set(ctx context.Context, request SetCapRequest) ([]CapState, error) {
	return c.change(ctx, http.MethodPut, "/v1/caps", struct {
		SetCapRequest
		ExpiresAt *time.Time `json:"expires_at"`
	}{request, nilIf(request.ExpiresAt.UTC(), time.Time{})})
}

// Remove removes a cap that Set has given an account. It returns the account's caps of the feature.
func (c *Caps) Remove(ctx context.Context, request RemoveCapRequest) ([]CapState, error) {
	return c.change(ctx, http.MethodPost, "/v1/caps/remove", request)
}

func (c *Caps) change(ctx context.Context, method, path string, body any) ([]CapState, error) {
	var answer struct{ Caps []CapState }
	_, err := c.client.send(ctx, newID(), method, path, nil, body, &answer)
	return answer.Caps, err
}
