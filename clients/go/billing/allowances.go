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

// Limit says what happens when nothing is left.
type Limit string

// A hard limit refuses further usage, and a soft limit allows it as overage.
const (
	LimitHard Limit = "hard"
	LimitSoft Limit = "soft"
)

// Unlimited is the Amount of an allowance without a limit, or of access to an on/off feature.
const Unlimited = "unlimited"

// Allowance is how much of a feature a plan includes. Amounts are text in units, as Amendment.Value is.
type Allowance struct {
	Amount     string    `json:"amount"`                // such as "10000", or Unlimited
	Every      Every     `json:"every"`                 // empty: EveryMonth
	Limit      Limit     `json:"limit,omitempty"`       // empty: LimitHard
	MaxOverage string    `json:"max_overage,omitempty"` // of a soft limit, per window; empty: no maximum
	PerSeat    bool      `json:"per_seat,omitempty"`    // the subscription's quantity multiplies the amount and the rollover's maximum
	Rollover   *Rollover `json:"rollover,omitempty"`
	Caps       []Cap     `json:"caps,omitempty"`
}

// Rollover carries what a month leaves into the following months.
type Rollover struct {
	Max    string `json:"max,omitempty"`    // the most that is carried in all; empty: no maximum
	Months int    `json:"months,omitempty"` // for how many months a carried amount lasts; 0: for ever
}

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
