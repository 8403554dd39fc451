package billing_test

import (
	"errors"
	"testing"
	"time"

	"tallymark/billing"
)

func TestARechargeIsPaidOrFails(t *testing.T) {
	client, ctx := connect(t)
	must(t, client.Metrics.Create(ctx, billing.MetricSchema{Code: "go_renders", AggType: billing.AggSum}))
	createFeature(t, ctx, `{"code": "go_credits", "draws": [{"metric": "go_renders"}]}`)
	open := map[string]*billing.Recharge{}
	for _, account := range []string{"go payer", "go debtor"} {
		must(t, client.Recharges.Set(ctx, billing.SetRechargeRuleRequest{
			Account: account, Feature: "go_credits", Below: "200", Credits: "1000", Price: "9.90", Currency: "USD", MonthlyMax: "50",
		}))
		_, err := client.Take(ctx, billing.TakeRequest{Account: account, MetricCode: "go_renders", Value: "1500"})
		must(t, err)
	}
	found, err := client.Recharges.List(ctx, billing.ListRechargesRequest{Feature: "go_credits"})
	must(t, err)
	for _, one := range found {
		equal(t, []string{one.Rule.MonthlyMax, one.Open.Credits, one.Open.Price}, []string{"50.00", "2000", "19.80"})
		open[one.Account] = one.Open
	}
	for _, isFirst := range []bool{true, false} {
		granted, err := client.Recharges.Paid(ctx, open["go payer"].ID, "payment-17", time.Time{})
		must(t, err)
		closed, err := client.Recharges.Failed(ctx, open["go debtor"].ID)
		must(t, err)
		removed, err := client.Recharges.Remove(ctx, "go payer", "go_credits")
		must(t, err)
		equal(t, []bool{granted, closed, removed}, []bool{isFirst, isFirst, isFirst})
	}
	found, err = client.Recharges.List(ctx, billing.ListRechargesRequest{Account: "go debtor", Stuck: true})
	must(t, err)
	equal(t, len(found), 0)

	grant := billing.GrantRequest{Account: "go payer", Feature: "go_credits", Amount: "10", ID: "order", Price: "9.90", Currency: "EUR", StripeID: "pi_1"}
	grant.PaidAt = time.Now().Add(-time.Hour)
	must(t, client.Grant(ctx, grant))
	grant.PaidAt = grant.PaidAt.Add(time.Minute)
	equal(t, errors.Is(client.Grant(ctx, grant), billing.ErrAlreadyExists), true)

	gift := billing.GrantRequest{Account: "go payer", Feature: "go_credits", Amount: "10", ID: "gift", Priority: new(int)}
	must(t, client.Grant(ctx, gift))
	gift.Priority = nil // 0 is a priority, and not the default
	equal(t, errors.Is(client.Grant(ctx, gift), billing.ErrAlreadyExists), true)
}

func TestAnUpdateKeepsAPacksPercentagesUnlessTheyAreGiven(t *testing.T) {
	client, ctx := connect(t)
	createFeature(t, ctx, `{"code": "go_packed"}`)
	percents := map[string]int{"go_packed": 100}
	features := map[string]billing.Allowance{"go_packed": {Amount: "5", Every: billing.Once}}
	pack, err := client.Plans.Create(ctx, billing.Plan{Code: "go_divided", Kind: billing.PlanPack, Features: features, PricePercent: percents})
	must(t, err)
	pack.PricePercent = nil
	pack, err = client.Plans.Update(ctx, pack)
	must(t, err)
	equal(t, pack.PricePercent, percents)
	pack.PricePercent = map[string]int{}
	pack, err = client.Plans.Update(ctx, pack)
	must(t, err)
	equal(t, len(pack.PricePercent), 0)
	must(t, client.Plans.Delete(ctx, pack.Code))
}
