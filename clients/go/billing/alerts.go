package billing

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"tallymark/alerts"
)

// Alerts subscribes to totals that reach thresholds.
type Alerts struct{ client *Client }

// Subscribe delivers alerts to the subscription's channel, those behind filter.SinceOffset first.
func (a *Alerts) Subscribe(ctx context.Context, filter alerts.Filter) (*alerts.Subscription, error) {
	since := filter.SinceOffset
	if since == "" { // from now on: pass over what is there
		query := url.Values{"from": {time.Now().UTC().Format(time.RFC3339Nano)}}
		for more := true; more; {
			var err error
			if _, since, more, err = a.client.alertPage(ctx, query, since); err != nil {
				return nil, err
			}
		}
	}
	page := func(ctx context.Context, since alerts.Offset) ([]alerts.Alert, alerts.Offset, bool, error) {
		return a.client.alertPage(ctx, url.Values{}, since)
	}
	return alerts.Follow(ctx, page, since, filter), nil
}

// ListAlerts returns an account's alerts behind an offset; the empty one is the beginning.
func (c *Client) ListAlerts(ctx context.Context, account uint64, since alerts.Offset) ([]alerts.Alert, error) {
	query := url.Values{"account": {strconv.FormatUint(account, 10)}}
	var found []alerts.Alert
	for more := true; more; {
		var page []alerts.Alert
		var err error
		if page, since, more, err = c.alertPage(ctx, query, since); err != nil {
			return nil, err
		}
		found = append(found, page...)
	}
	return found, nil
}

func (c *Client) alertPage(ctx context.Context, query url.Values, since alerts.Offset) ([]alerts.Alert, alerts.Offset, bool, error) {
	query.Set("whole", wholeValues)
	if since != "" {
		query.Set("cursor", string(since))
	}
	var answer struct {
		Alerts []struct {
			ID, Account, Metric, Threshold string
			ThresholdValue                 string `json:"threshold_value"`
			Value                          string
			TriggeredAt                    time.Time `json:"triggered_at"`
			Cap                            string
			CapValue                       string    `json:"cap_value"`
			RunsOutAt                      time.Time `json:"runs_out_at"`
		}
		Cursor string
		More   bool
	}
	if _, err := c.call(ctx, http.MethodGet, "/v1/alerts", query, nil, &answer); err != nil {
		return nil, since, false, err
	}
	found := make([]alerts.Alert, 0, len(answer.Alerts))
	for _, one := range answer.Alerts {
		limit, err := whole(one.ThresholdValue, 0)
		if err != nil {
			return nil, since, false, err
		}
		value, err := whole(one.Value, 0)
		if err != nil {
			return nil, since, false, err
		}
		found = append(found, alerts.Alert{
			ID: one.ID, Account: one.Account, AccountID: numberOf(one.Account), MetricCode: one.Metric, ThresholdCode: one.Threshold,
			ThresholdValue: limit, ValueAtCross: value, TriggeredAt: one.TriggeredAt, Cap: one.Cap, CapValue: one.CapValue,
			RunsOutAt: one.RunsOutAt,
		})
	}
	return found, alerts.Offset(answer.Cursor), answer.More, nil
}
