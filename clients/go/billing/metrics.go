package billing

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
)

// Aggregation says what a metric does with the values of its events.
type Aggregation string

// The aggregations.
const (
	AggCount       Aggregation = "count"
	AggSum         Aggregation = "sum"
	AggMax         Aggregation = "max"
	AggLatest      Aggregation = "latest"
	AggCountUnique Aggregation = "count_unique"
	AggMin         Aggregation = "min"
	AggAverage     Aggregation = "average"
	AggTimeSum     Aggregation = "time_sum"     // events change an amount; the total is amount times time
	AggTimeAverage Aggregation = "time_average" // events change an amount; the total is its average over time
)

// String returns the aggregation's name.
func (a Aggregation) String() string { return string(a) }

// PeriodType says how long a billing period is.
type PeriodType string

// The kinds of billing periods. The empty one is a window of 30 days.
const (
	Period30Days   PeriodType = "30-days"
	PeriodCalendar PeriodType = "calendar"
	PeriodDay      PeriodType = "day"
	PeriodYear     PeriodType = "year"
	PeriodLifetime PeriodType = "lifetime"
)

// AlertThreshold is a total at which an alert is raised; a recurring one also at each multiple.
type AlertThreshold struct {
	Code      string
	Value     int64
	Recurring bool
}

// MetricSchema says what to count.
type MetricSchema struct {
	Code            string
	AggType         Aggregation // empty: AggCount
	Filters         []DimensionFilter
	Thresholds      []AlertThreshold
	PeriodType      PeriodType
	BillingCycleDay int // 0: the first
	TimeZone        string
	Description     string
	TimeUnit        string // of AggTimeSum: second, minute, hour, day, calendar_day or calendar_month
	EndsWithPeriod  bool   // amounts over time end with their billing period
	Name            string // for display
}

type threshold struct {
	Code      string `json:"code"`
	Value     string `json:"value"`
	Recurring bool   `json:"recurring"`
}

type metric struct {
	Code            string            `json:"code"`
	Aggregation     Aggregation       `json:"aggregation,omitempty"`
	Decimals        *int              `json:"decimals"`
	Dimensions      []DimensionFilter `json:"dimensions,omitempty"`
	Thresholds      []threshold       `json:"thresholds,omitempty"`
	Period          PeriodType        `json:"period,omitempty"`
	BillingCycleDay int               `json:"billing_cycle_day,omitempty"`
	TimeZone        string            `json:"time_zone,omitempty"`
	Description     string            `json:"description,omitempty"`
	TimeUnit        string            `json:"time_unit,omitempty"`
	EndsWithPeriod  bool              `json:"ends_with_period,omitempty"`
	Name            string            `json:"name,omitempty"`
}

// Metrics creates, lists and deletes metrics.
type Metrics struct{ client *Client }

// Create creates a metric. The error is ErrAlreadyExists if there is one with this code, also if it is the same.
func (m *Metrics) Create(ctx context.Context, schema MetricSchema) error {
	document := metric{
		Code: schema.Code, Aggregation: schema.AggType, Dimensions: schema.Filters, Period: schema.PeriodType,
		BillingCycleDay: schema.BillingCycleDay, TimeZone: schema.TimeZone, Description: schema.Description,
		TimeUnit: schema.TimeUnit, EndsWithPeriod: schema.EndsWithPeriod, Name: schema.Name,
	}
	for _, one := range schema.Thresholds {
		document.Thresholds = append(document.Thresholds, threshold{one.Code, strconv.FormatInt(one.Value, 10), one.Recurring})
	}
	status, err := m.client.call(ctx, http.MethodPost, "/v1/metrics", nil, document, nil)
	if err == nil && status == http.StatusOK {
		return ErrAlreadyExists
	}
	return err
}

// List returns all metrics.
func (m *Metrics) List(ctx context.Context) ([]MetricSchema, error) {
	var answer struct{ Metrics []metric }
	if _, err := m.client.call(ctx, http.MethodGet, "/v1/metrics", nil, nil, &answer); err != nil {
		return nil, err
	}
	found := make([]MetricSchema, 0, len(answer.Metrics))
	for _, one := range answer.Metrics {
		schema := MetricSchema{
			Code: one.Code, AggType: one.Aggregation, Filters: one.Dimensions, PeriodType: one.Period,
			BillingCycleDay: one.BillingCycleDay, TimeZone: one.TimeZone, Description: one.Description,
			TimeUnit: one.TimeUnit, EndsWithPeriod: one.EndsWithPeriod, Name: one.Name,
		}
		places := 0
		if one.Decimals != nil && one.Aggregation != AggCount {
			places = *one.Decimals
		}
		for _, item := range one.Thresholds {
			value, err := whole(item.Value, places)
			if err != nil {
				return nil, err
			}
			schema.Thresholds = append(schema.Thresholds, AlertThreshold{item.Code, value, item.Recurring})
		}
		found = append(found, schema)
	}
	return found, nil
}

// Delete deletes a metric with its totals.
func (m *Metrics) Delete(ctx context.Context, code string) error {
	_, err := m.client.call(ctx, http.MethodDelete, "/v1/metrics/"+url.PathEscape(code), nil, nil, nil)
	return err
}

func (m *Metrics) get(ctx context.Context, code string) (metric, error) {
	var found metric
	_, err := m.client.call(ctx, http.MethodGet, "/v1/metrics/"+url.PathEscape(code), nil, nil, &found)
	return found, err
}
