package billing

import (
	"cmp"
	"encoding/json"
	"fmt"
)

// Every says how often an allowance resets.
type Every string

// The lengths of an allowance's window.
const (
	EveryDay   Every = "day"
	EveryMonth Every = "month"
	EveryYear  Every = "year"
	Once       Every = "once" // the allowance never resets
)

// Unlimited is the Amount of an allowance without a limit, or of access to an on/off feature.
const Unlimited = "unlimited"

// allowanceFields is an Allowance without its JSON methods.
type allowanceFields Allowance

// MarshalJSON writes Unlimited and Once as null, as the HTTP API has them.
func (a Allowance) MarshalJSON() ([]byte, error) {
	if a.Amount == "" {
		return nil, fmt.Errorf("%w: an allowance needs an Amount, or Unlimited", ErrInvalid)
	}
	return json.Marshal(struct {
		allowanceFields
		Amount *string `json:"amount"`
		Every  *Every  `json:"every"`
	}{allowanceFields(a), nilIf(a.Amount, Unlimited), nilIf(cmp.Or(a.Every, EveryMonth), Once)})
}

// UnmarshalJSON undoes MarshalJSON.
func (a *Allowance) UnmarshalJSON(text []byte) error {
	*a = Allowance{Amount: Unlimited, Every: Once} // a null leaves a string as it is
	return json.Unmarshal(text, (*allowanceFields)(a))
}

func nilIf[T comparable](value, absent T) *T {
	if value == absent {
		return nil
	}
	return &value
}
