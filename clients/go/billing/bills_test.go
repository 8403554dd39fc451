package billing_test

import (
	"errors"
	"testing"
	"time"

	"tallymark/billing"
)

func TestALateEventIsAnAdjustmentOnTheNextBill(t *testing.T) {
	client, ctx := connect(t)
	const code, account = "go_billed", "go billed"
	must(t, client.Metrics.Create(ctx, billing.MetricSchema{Code: code, AggType: billing.AggCount, PeriodType: billing.PeriodCalendar}))
	t.Cleanup(func() { must(t, client.Metrics.Delete(ctx, code)) })
	use := func() {
		_, err := client.Ingest(ctx, []billing.Event{{Account: account, MetricCode: code, Timestamp: time.Date(2025, 3, 5, 0, 0, 0, 0, time.UTC)}})
		must(t, err)
	}
	use()
	closed, err := client.Bills.Close(ctx, billing.CloseRequest{Scope: billing.Scope{Account: account}, Month: "2025-03"})
	must(t, err)
	use()
	march, err := client.Bills.Get(ctx, account, "2025-03")
	must(t, err)
	if closed.Closed != 1 || march.State != billing.BillClosed || march.Usage[0].Total != "1" || march.Period.End.Month() != time.April {
		t.Fatalf("%+v, %+v", closed, march)
	}
	april, err := client.Bills.List(ctx, billing.BillsRequest{Scope: billing.Scope{AllAccounts: true}, Month: "2025-04"})
	must(t, err)
	difference := ""
	for _, bill := range april {
		if bill.Account == account {
			difference = bill.Adjustments[0].Difference
		}
	}
	if difference != "1" {
		t.Fatalf("%+v", april)
	}
	if _, err := client.Bills.Close(ctx, billing.CloseRequest{Month: "2025-04"}); !errors.Is(err, billing.ErrInvalid) {
		t.Fatalf("an empty scope must not close all bills: %v", err)
	}
}

func TestSpendIsSplitFilteredAndRanked(t *testing.T) {
	client, ctx := connect(t)
	const code, feature = "go_images", "go_dollars"
	must(t, client.Metrics.Create(ctx, billing.MetricSchema{Code: code, AggType: billing.AggSum, Filters: []billing.DimensionFilter{{Key: "model"}}}))
	createFeature(t, ctx, `{"code": "go_dollars", "unit": {"name": "USD", "decimals": 2},
		"draws": [{"metric": "go_images", "by": "model", "rates": {"large": 25}, "otherwise": 1}]}`)
	large, small := map[string]string{"model": "large"}, map[string]string{"model": "small"}
	_, err := client.Ingest(ctx, []billing.Event{
		{Account: "go painter", MetricCode: code, Value: 5, Properties: large},
		{Account: "go painter", MetricCode: code, Value: 3, Properties: small},
		{Account: "go sketcher", MetricCode: code, Value: 9, Properties: small},
	})
	must(t, err)
	painter, all := billing.Scope{Account: "go painter"}, billing.Scope{AllAccounts: true}

	spend, err := client.Spend(ctx, billing.SpendRequest{Scope: painter, Feature: feature, BillMonth: "current", GroupBy: []string{"model"}})
	must(t, err)
	equal(t, spend, billing.Spend{Feature: feature, Used: "1.28", Rows: []billing.SpendRow{{Group: large, Used: "1.25"}, {Group: small, Used: "0.03"}}})

	spend, err = client.Spend(ctx, billing.SpendRequest{
		Scope: all, Feature: feature, Period: billing.CurrentBillingPeriod(15), GroupBy: []string{"account"},
		Unit: "day", TimeZone: "Asia/Tokyo", Filters: small, Limit: 1,
	})
	must(t, err)
	equal(t, []any{spend.Used, len(spend.Rows), spend.Rows[0].Group["account"], spend.Rows[0].Period.End.IsZero()}, []any{"0.12", 1, "go sketcher", false})

	spend, err = client.Spend(ctx, billing.SpendRequest{Scope: all, Feature: feature, GroupBy: []string{"model"}, Top: 1})
	must(t, err)
	equal(t, []any{spend.OtherGroups, spend.Rows[0].Group, spend.Rows[1].IsOthers, spend.Rows[1].Used}, []any{int64(1), large, true, "0.12"})

	for _, wrong := range []billing.SpendRequest{{Feature: feature}, {Scope: all, Feature: feature, Period: billing.LastMonth(), BillMonth: "last"}} {
		if _, err := client.Spend(ctx, wrong); !errors.Is(err, billing.ErrInvalid) {
			t.Fatalf("%+v: %v", wrong, err)
		}
	}
}
