package billing

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// Period is a range of time, or a name for one that the server knows.
type Period struct {
	Start, End time.Time // the end is excluded

	name   string
	cycle  int           // months from this day on
	length time.Duration // windows of this length since 1970
	before int           // how many periods back
}

// CurrentMonth is this month of the calendar, in the metric's time zone.
func CurrentMonth() Period { return Period{name: "month"} }

// LastMonth is the month before.
func LastMonth() Period { return Period{name: "last-month"} }

// CurrentPeriod is the present window of a length; windows are counted from 1970.
func CurrentPeriod(length time.Duration) Period { return Period{length: length} }

// CurrentBillingPeriod is the present month that begins on a day, 1 to 31; a shorter month's last day.
func CurrentBillingPeriod(day int) Period { return Period{cycle: day} }

// LastBillingPeriod is the one before.
func LastBillingPeriod(day int) Period { return Period{cycle: day, before: 1} }

// dates returns the first day of the month of a cycle, and of the next one.
func (p Period) dates(now time.Time) (string, string) {
	begins := func(months int) time.Time {
		first := time.Date(now.Year(), now.Month()+time.Month(months), 1, 0, 0, 0, 0, time.UTC)
		return first.AddDate(0, 0, min(p.cycle, first.AddDate(0, 1, -1).Day())-1)
	}
	month := -p.before
	if time.Date(now.Year(), now.Month(), now.Day(), 0, 0, 0, 0, time.UTC).Before(begins(0)) {
		month--
	}
	return begins(month).Format(time.DateOnly), begins(month + 1).Format(time.DateOnly)
}

func (p Period) set(query url.Values, now time.Time) {
	switch {
	case p.name != "":
		query.Set("period", p.name)
	case p.cycle > 0:
		from, to := p.dates(now)
		query.Set("from", from)
		query.Set("to", to)
	case p.length > 0:
		start := now.UnixNano() / int64(p.length) * int64(p.length)
		query.Set("from", time.Unix(0, start).UTC().Format(time.RFC3339Nano))
		query.Set("to", time.Unix(0, start+int64(p.length)).UTC().Format(time.RFC3339Nano))
	case !p.Start.IsZero() || !p.End.IsZero():
		query.Set("from", p.Start.UTC().Format(time.RFC3339Nano))
		query.Set("to", p.End.UTC().Format(time.RFC3339Nano))
	}
}

// QueryRequest asks for an account's usage.
type QueryRequest struct {
	AccountID  uint64
	Account    string // the account's name, in place of a number
	MetricCode string
	Period     Period            // empty: the metric's present billing period
	Filters    map[string]string // count only events with these values
}

// Aggregate has the total of events, in the field of the metric's aggregation.
type Aggregate struct {
	Count     int64
	Sum       int64
	Max       int64
	LastValue int64
	Unique    int64
	Min       int64
	Total     string // the same number in units, of any length; empty if there is none. Quotients have no other field
	Amount    string // of a metric over time, in units: the amount at the period's end, or now
	Average   string // of such a metric: the amount's average until then

	LastEventAt time.Time // zero without events
	AlertFlags  uint64    // bit i: threshold i was reached in this billing period
}

// Usage is the answer to a question.
type Usage struct {
	Value  Aggregate
	Period Period
}

// Query returns an account's usage: exactly the events timed in the period.
func (c *Client) Query(ctx context.Context, request QueryRequest) (Usage, error) {
	metric, err := c.Metrics.get(ctx, request.MetricCode)
	if err != nil {
		return Usage{}, err
	}
	query := url.Values{"account": {accountText(request.Account, request.AccountID)}, "metric": {request.MetricCode}}
	now, err := c.now(ctx)
	if err != nil {
		return Usage{}, err
	}
	if zone, err := time.LoadLocation(metric.TimeZone); err == nil {
		now = now.In(zone)
	}
	query.Set("whole", wholeValues)
	request.Period.set(query, now)
	for key, value := range request.Filters {
		query.Set("filter."+key, value)
	}
	var answer struct {
		Total    *string
		Decimals int
		Count    int64
		Amount   string
		Average  string
		Period   struct{ Start, End time.Time }
		Last     *time.Time `json:"last_event_at"`
		Flags    uint64     `json:"alert_flags"`
	}
	if _, err := c.call(ctx, http.MethodGet, "/v1/usage", query, nil, &answer); err != nil {
		return Usage{}, err
	}
	usage := Usage{Value: Aggregate{Count: answer.Count, AlertFlags: answer.Flags}, Period: Period{Start: answer.Period.Start, End: answer.Period.End}}
	usage.Value.Amount, usage.Value.Average = answer.Amount, answer.Average
	if answer.Last != nil {
		usage.Value.LastEventAt = *answer.Last
	}
	if answer.Total == nil {
		return usage, nil
	}
	usage.Value.Total = inUnits(*answer.Total, answer.Decimals)
	total, err := whole(*answer.Total, 0)
	switch metric.Aggregation {
	case AggSum:
		usage.Value.Sum = total
	case AggMax:
		usage.Value.Max = total
	case AggLatest:
		usage.Value.LastValue = total
	case AggCountUnique:
		usage.Value.Unique = total
	case AggMin:
		usage.Value.Min = total
	case AggAverage, AggTimeSum, AggTimeAverage:
		return usage, nil // a quotient needs no room in an int64
	}
	return usage, err
}

// QueryRealtime returns an account's running total in the metric's present billing period.
func (c *Client) QueryRealtime(ctx context.Context, account uint64, code string) (Aggregate, error) {
	usage, err := c.Query(ctx, QueryRequest{AccountID: account, MetricCode: code})
	return usage.Value, err
}

func numberOf(account string) uint64 {
	number, err := strconv.ParseUint(account, 10, 64)
	if err != nil {
		return 0
	}
	return number
}

// SpendRequest asks for a feature's usage in its unit.
type SpendRequest struct {
	Scope     Scope
	Feature   string
	Period    Period            // empty: an account's running bill, or this month for all accounts
	BillMonth string            // in place of Period: the bills of a month, as in BillsRequest
	GroupBy   []string          // dimensions, "metric" and "account"
	Unit      string            // "day" or "month", for a row for each
	TimeZone  string            // of these days or months; empty: the feature's
	Filters   map[string]string // count only events with these values
	Limit     int               // the most rows; 0: all
	Top       int               // for a chart: the largest groups that have their own rows beside the others; 0: all
}

// Spend returns a feature's usage in its unit, such as dollars, with each event at the rate of its time.
func (c *Client) Spend(ctx context.Context, request SpendRequest) (Spend, error) {
	account, err := request.Scope.account()
	if err != nil {
		return Spend{}, err
	}
	query := url.Values{"feature": {request.Feature}}
	if account != nil {
		query.Set("account", *account)
	}
	if err := c.setSpendPeriod(ctx, query, request); err != nil {
		return Spend{}, err
	}
	for name, value := range map[string]string{"group_by": strings.Join(request.GroupBy, ","), "by": request.Unit, "time_zone": request.TimeZone} {
		if value != "" {
			query.Set(name, value)
		}
	}
	for key, value := range request.Filters {
		query.Set("filter."+key, value)
	}
	if request.Limit != 0 {
		query.Set("limit", strconv.Itoa(request.Limit))
	}
	if request.Top != 0 {
		query.Set("top", strconv.Itoa(request.Top))
	}
	var spend Spend
	_, err = c.call(ctx, http.MethodGet, "/v1/spend", query, nil, &spend)
	return spend, err
}

func (c *Client) setSpendPeriod(ctx context.Context, query url.Values, request SpendRequest) error {
	if request.BillMonth != "" {
		if request.Period != (Period{}) {
			return fmt.Errorf("%w: set either Period or BillMonth", ErrInvalid)
		}
		query.Set("period", request.BillMonth)
		query.Set("billed", "true")
		return nil
	}
	now, err := c.now(ctx)
	if err != nil {
		return err
	}
	if request.Period.cycle > 0 { // today's date in the feature's zone decides which month is running
		var feature struct {
			TimeZone string `json:"time_zone"`
		}
		if _, err := c.call(ctx, http.MethodGet, "/v1/features/"+url.PathEscape(request.Feature), nil, nil, &feature); err != nil {
			return err
		}
		if zone, err := time.LoadLocation(feature.TimeZone); err == nil {
			now = now.In(zone)
		}
	}
	request.Period.set(query, now)
	return nil
}
