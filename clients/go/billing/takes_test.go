package billing_test

import (
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"tallymark/alerts"
	"tallymark/billing"
)

func TestCapsRefuseTakesAndReservations(t *testing.T) {
	client, ctx := connect(t)
	const account = "go team"
	must(t, client.Metrics.Create(ctx, billing.MetricSchema{Code: "go_tokens", AggType: billing.AggSum}))
	createFeature(t, ctx, `{"code": "go_ai", "draws": [{"metric": "go_tokens"}]}`)
	member := billing.Cap{
		Code: "member", Name: "Per member", Amount: "10", Every: "5 hours", FromFirstUse: true, Per: "teamMember",
		Amounts: map[string]string{"bigBoss": "30", "no_limit": billing.Unlimited}, AlertAtPercent: []int{100},
	}
	plan, err := client.Plans.Create(ctx, billing.Plan{Code: "go_capped", Features: map[string]billing.Allowance{"go_ai": {Amount: "1000", Caps: []billing.Cap{member}}}})
	must(t, err)
	equal(t, plan.Features["go_ai"].Caps, []billing.Cap{member})
	_, err = client.Subscriptions.Subscribe(ctx, billing.SubscribeRequest{Account: account, Plan: "go_capped"})
	must(t, err)
	raised, err := client.Alerts.Subscribe(ctx, alerts.Filter{Accounts: []string{account}})
	must(t, err)
	defer raised.Close()

	take := billing.TakeRequest{Account: account, MetricCode: "go_tokens", Value: "30", Properties: map[string]string{"teamMember": "bigBoss"}}
	taken, err := client.Take(ctx, take)
	must(t, err)
	equal(t, taken.Decision, billing.Decision{Allowed: true, Left: "970"})
	history, err := client.BalanceHistory(ctx, account, "go_ai", "")
	must(t, err)
	credits, err := client.PaidCredits(ctx, "go_ai", "")
	must(t, err)
	equal(t, []string{history.Closing, history.Sources[0].Plan, credits.Outstanding}, []string{"970", "go_capped", "0"})
	rolled, err := client.RollForward(ctx, billing.RollForwardRequest{Month: "2026-11", Feature: "go_ai", ByAccount: true})
	must(t, err)
	equal(t, rolled, billing.RollForward{Month: "2026-11", Features: []billing.RollForwardFeature{}})
	taken, err = client.Take(ctx, take)
	must(t, err)
	equal(t, []any{taken.Allowed, taken.Cap, taken.CapLeft, taken.RetryAfter > 17_000, strings.Contains(taken.Message, member.Name)}, []any{false, "member", "0", true, true})
	alert := <-raised.C
	equal(t, []string{alert.Cap, alert.CapValue}, []string{"member", "bigBoss"})

	job := billing.Reservation{Account: account, Feature: "go_ai", ID: "job-1", Properties: map[string]string{"teamMember": "ann"}}
	held, err := client.Hold(ctx, job, "8", time.Minute)
	must(t, err)
	equal(t, held.Allowed, true)
	second := job
	second.ID = "job-2"
	held, err = client.Hold(ctx, second, "8", 0)
	must(t, err)
	equal(t, []any{held.Allowed, held.Cap, held.RetryAfter > 17_000}, []any{false, "member", true})
	must(t, client.Settle(ctx, job, map[string]string{"go_tokens": "6"}))
	caps, err := client.Caps.List(ctx, billing.ListCapsRequest{Account: account, Feature: "go_ai", Value: "ann", Limit: 1})
	must(t, err)
	equal(t, []any{caps[0].Source, caps[0].ValueCount, caps[0].Values[0].Used, caps[0].Values[0].Left}, []any{"plan", 2, "6", "4"})

	lifted, end := billing.Cap{Code: "member", Amount: billing.Unlimited, Every: "day"}, time.Now().UTC().Truncate(time.Second).Add(time.Hour)
	caps, err = client.Caps.Set(ctx, billing.SetCapRequest{Account: account, Feature: "go_ai", Cap: lifted, ExpiresAt: end})
	must(t, err)
	lifted.Name = member.Name // a cap has the name of the cap that it replaces
	equal(t, []any{caps[0].Cap, caps[0].ExpiresAt, caps[0].Left}, []any{lifted, end, ""})
	caps, err = client.Caps.Remove(ctx, billing.RemoveCapRequest{Account: account, Feature: "go_ai", Code: "member", Temporary: true})
	must(t, err)
	equal(t, caps[0].Cap, member)
	if _, err = client.Caps.Remove(ctx, billing.RemoveCapRequest{Account: account, Feature: "go_ai", Code: "member"}); err == nil {
		t.Fatal("the plan's cap was removed")
	}

	for _, setsCaps := range []bool{false, true} {
		token, err := client.Token(ctx, billing.TokenRequest{Account: account, SetsCaps: setsCaps})
		must(t, err)
		customer, err := billing.New([]string{os.Getenv("TALLYMARK_ADDRESS")}, billing.WithKey(token))
		must(t, err)
		defer customer.Close()
		caps, err = customer.Caps.Set(ctx, billing.SetCapRequest{Account: account, Feature: "go_ai", Cap: billing.Cap{Code: "own", Amount: "5", Every: "day"}})
		equal(t, errors.Is(err, billing.ErrNotAllowed), !setsCaps)
	}
	equal(t, caps[1].Source, "customer")
}

func TestOneAttemptHoldsAnID(t *testing.T) {
	client, ctx := connect(t)
	must(t, client.Metrics.Create(ctx, billing.MetricSchema{Code: "go_scans", AggType: billing.AggSum}))
	createFeature(t, ctx, `{"code": "go_scan", "draws": [{"metric": "go_scans"}], "default": {"amount": 100}}`)
	job := billing.Reservation{Account: "go printer", Feature: "go_scan", ID: "key-1"}.NewAttempt()
	for range 2 {
		held, err := client.Hold(ctx, job, "8", 0)
		must(t, err)
		equal(t, held.Left, "92")
	}
	_, err := client.Hold(ctx, job.NewAttempt(), "8", 0)
	equal(t, errors.Is(err, billing.ErrAlreadyExists), true)
	must(t, client.Settle(ctx, job, map[string]string{"go_scans": "6"}))
}
