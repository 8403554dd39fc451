package billing_test

import (
	"errors"
	"testing"
	"time"

	"tallymark/billing"
)

func TestAPaidGrantIsMadeOnce(t *testing.T) {
	client, ctx := connect(t)
	must(t, client.Metrics.Create(ctx, billing.MetricSchema{Code: "go_pages", AggType: billing.AggSum}))
	createFeature(t, ctx, `{"code": "go_print", "draws": [{"metric": "go_pages"}]}`)
	bought := billing.GrantRequest{
		Account: "go buyer", Feature: "go_print", Amount: "10", ID: "payment-1", ExpiresAt: time.Now().Add(time.Hour), Paid: true, Label: "Top-up",
	}
	must(t, client.Grant(ctx, bought))
	must(t, client.Grant(ctx, bought))
	must(t, client.Grant(ctx, billing.GrantRequest{Account: "go buyer", Feature: "go_print", Amount: "5"}))
	bought.Paid = false
	equal(t, errors.Is(client.Grant(ctx, bought), billing.ErrAlreadyExists), true)
	found, err := client.Entitlements(ctx, "go buyer")
	must(t, err)
	equal(t, found["go_print"].Left, "15")
}
