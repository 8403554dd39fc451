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
