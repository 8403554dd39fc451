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

// Cap is the most that may be taken of a feature in a window. It gives nothing, and changes no bill. Amounts are text in units.
type Cap struct {
	Code           string            `json:"code"`                     // a plan's or an account's cap replaces one with the same code
	Name           string            `json:"name,omitempty"`           // for display; empty: the name of the cap that it replaces
	Amount         string            `json:"amount"`                   // such as "50", or Unlimited
	Every          string            `json:"every"`                    // such as "minute", "15 minutes", "hour", "day", "week" or "month"
	FromFirstUse   bool              `json:"from_first_use,omitempty"` // the first use opens a window, rather than the clock
	Per            string            `json:"per,omitempty"`            // a property whose values each have their own count
	Amounts        map[string]string `json:"amounts,omitempty"`        // other amounts for named values of Per
	Where          map[string]string `json:"where,omitempty"`          // count only the events with this value of one property
	IfMissing      string            `json:"if_missing,omitempty"`     // "share": takes without the property share one count; empty: they are refused
	Counts         string            `json:"counts,omitempty"`         // "overage": only the month's overage; empty: all usage
	AlertAtPercent []int             `json:"alert_at_percent,omitempty"`
}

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

// CapUsage is what is used of a cap in its running window.
type CapUsage struct {
	Value    string // of the cap's Per property; empty: the whole account, or the events without the property
	Amount   string // empty: unlimited
	Used     string
	Held     string    // by reservations
	Left     string    // empty: unlimited
	ResetsAt time.Time `json:"resets_at"` // zero: no window is open
}

// CapState is a cap that holds for an account, with its usage.
type CapState struct {
	CapUsage
	Feature    string
	Cap        Cap
	Source     string     // "feature", "plan", "account" or "customer"
	ExpiresAt  time.Time  `json:"expires_at"` // zero: never
	Values     []CapUsage // for a cap with Per: the values with the most usage first
	ValueCount int        `json:"value_count"` // of values with usage in their running windows
}

// ListCapsRequest chooses an account's caps.
type ListCapsRequest struct {
	Account string
	Feature string // empty: all features that the key covers
	Value   string // for caps with Per: only this value, such as one member
	Limit   int    // the most values of each cap; 0: 100
}

// SetCapRequest names an account and the cap that it gets.
type SetCapRequest struct {
	Account    string    `json:"account"`
	Feature    string    `json:"feature"`
	Cap        Cap       `json:"cap"`
	ExpiresAt  time.Time `json:"-"`           // when the former cap holds again; zero: never
	ByCustomer bool      `json:"by_customer"` // the customer's own cap, which holds besides all others; with a customer token: always
}

// RemoveCapRequest names one of an account's own caps.
type RemoveCapRequest struct {
	Account    string `json:"account"`
	Feature    string `json:"feature"`
	Code       string `json:"code"`
	ByCustomer bool   `json:"by_customer"`         // as in SetCapRequest
	Temporary  bool   `json:"temporary,omitempty"` // end only a cap with ExpiresAt; the cap that it replaced holds again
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
