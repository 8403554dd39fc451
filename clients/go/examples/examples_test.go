package examples_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"tallymark/alerts"
	"tallymark/billing"
	"tallymark/examples"
)

func TestTheExamples(t *testing.T) {
	client, err := billing.New([]string{os.Getenv("TALLYMARK_ADDRESS")}, billing.WithKey(os.Getenv("TALLYMARK_KEY")))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	total := func(code string) int64 {
		usage, err := client.Query(ctx, billing.QueryRequest{Account: "acme", MetricCode: code})
		must(err)
		return max(usage.Value.Count, usage.Value.Unique)
	}
	limit := []billing.AlertThreshold{{Code: "cap", Value: 100}}
	must(client.Metrics.Create(ctx, billing.MetricSchema{Code: "api_calls", Thresholds: limit}))
	must(client.Metrics.Create(ctx, billing.MetricSchema{Code: "seats", AggType: billing.AggCountUnique}))
	subscription, err := client.Alerts.Subscribe(ctx, alerts.Filter{MetricCodes: []string{"api_calls"}})
	must(err)
	var capped examples.Capped
	followed := make(chan struct{})
	go func() { capped.Follow(subscription); close(followed) }()

	request := httptest.NewRequest(http.MethodGet, "/jobs", nil)
	request.Header.Set("X-Customer", "acme")
	answer := httptest.NewRecorder()
	examples.Metered(client, http.NotFoundHandler()).ServeHTTP(answer, request)
	if answer.Code != http.StatusNotFound || total("api_calls") != 1 {
		t.Fatalf("%d, %d", answer.Code, total("api_calls"))
	}
	queue := examples.NewQueue(client, 64)
	for range 2_500 {
		queue.Add(billing.Event{Account: "acme", MetricCode: "api_calls", Value: 1})
	}
	must(queue.Close())
	if total("api_calls") != 2_501 {
		t.Fatal(total("api_calls"))
	}
	for !capped.Has("acme") {
		select {
		case <-ctx.Done():
			t.Fatal("no alert came")
		case <-time.After(10 * time.Millisecond):
		}
	}
	subscription.Close()
	<-followed

	seats := examples.Seats{Client: client}
	for _, person := range []int64{1, 2, 2, 3} {
		must(seats.Give(ctx, "acme", person))
	}
	must(seats.Take(ctx, "acme", 3))
	usage, err := client.Query(ctx, billing.QueryRequest{Account: "acme", MetricCode: "seats"})
	must(err)
	if usage.Value.Unique != 2 {
		t.Fatalf("%+v", usage)
	}
}

func TestARefund(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	client, err := billing.New([]string{os.Getenv("TALLYMARK_ADDRESS")}, billing.WithKey(os.Getenv("TALLYMARK_KEY")))
	must(err)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	must(client.Metrics.Create(ctx, billing.MetricSchema{Code: "jobs", AggType: billing.AggSum}))
	now := time.Now()
	_, err = client.Ingest(ctx, []billing.Event{
		{Account: "acme", MetricCode: "jobs", ID: "failed", Value: 1, Timestamp: now},
		{Account: "acme", MetricCode: "jobs", ID: "done", Value: 20, Timestamp: now},
		{Account: "acme", MetricCode: "jobs", ID: "replayed", Value: 20, Timestamp: now},
	})
	must(err)
	effect, err := examples.Refund(ctx, client, "acme", "failed")
	must(err)
	if effect.Events != 1 || effect.Changes[0].Before != "40" || effect.Changes[0].After != "20" {
		t.Fatalf("%+v", effect)
	}
}
