package billing_test

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"tallymark/billing"
)

// summed makes a metric for one test. It returns a function that stores an event, and one that checks an account's total.
func summed(t *testing.T, code string) (func(billing.Event), func(account, total string)) {
	client, ctx := connect(t)
	must(t, client.Metrics.Create(ctx, billing.MetricSchema{Code: code, AggType: billing.AggSum}))
	t.Cleanup(func() { must(t, client.Metrics.Delete(ctx, code)) })
	use := func(event billing.Event) {
		event.MetricCode = code
		if _, err := client.Ingest(ctx, []billing.Event{event}); err != nil {
			t.Error(err)
		}
	}
	return use, func(account, total string) {
		t.Helper()
		usage, err := client.Query(ctx, billing.QueryRequest{Account: account, MetricCode: code})
		must(t, err)
		if usage.Value.Total != total {
			t.Fatalf("%s has %s, not %s", account, usage.Value.Total, total)
		}
	}
}

// losing returns a client whose first answer is lost, after meanwhile has run.
func losing(t *testing.T, meanwhile func()) *billing.Client {
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: os.Getenv("TALLYMARK_ADDRESS")})
	var first sync.Once
	proxy.ModifyResponse = func(answer *http.Response) error {
		first.Do(func() {
			meanwhile()
			answer.StatusCode = http.StatusGatewayTimeout
		})
		return nil
	}
	server := httptest.NewServer(proxy)
	t.Cleanup(server.Close)
	client, err := billing.New([]string{strings.TrimPrefix(server.URL, "http://")}, billing.WithKey(os.Getenv("TALLYMARK_KEY")))
	must(t, err)
	return client
}

func TestARepeatedVoidLeavesNewerUsageAlone(t *testing.T) {
	client, ctx := connect(t)
	use, expect := summed(t, "voids")
	use(billing.Event{Account: "acme", ID: "job", Value: 1})
	request := billing.VoidRequest{Account: "acme", MetricCode: "voids", ID: "job", Reason: "failed"}
	voided, err := losing(t, func() { use(billing.Event{Account: "acme", ID: "job", Value: 20}) }).Void(ctx, request)
	must(t, err)
	if voided.Event.Value != "1" || voided.Event.MetricCode != "voids" || !voided.IsNew || voided.Reason != "failed" {
		t.Fatalf("%+v", voided)
	}
	expect("acme", "20")

	short, cancel := context.WithCancel(ctx)
	defer cancel()
	_, err = losing(t, cancel).Void(short, request)
	var open *billing.WriteError
	if !errors.As(err, &open) || !errors.Is(err, billing.ErrUnavailable) {
		t.Fatal(err)
	}
	use(billing.Event{Account: "acme", ID: "job", Value: 300})
	request.IdempotencyKey = open.IdempotencyKey
	_, err = client.Void(ctx, request)
	must(t, err)
	expect("acme", "300")
}

func TestAnAmendmentIsExact(t *testing.T) {
	client, ctx := connect(t)
	use, expect := summed(t, "amended")
	put(t, "amended", `{"code": "amended", "aggregation": "sum", "decimals": 2}`)
	use(billing.Event{Account: "acme", ID: "job", Value: 1, Properties: map[string]string{"model": "a", "kept": "b", "gone": "c"}})
	model, at := "large", time.Now().Truncate(time.Second)
	right := billing.Amendment{Value: "90071992547409930.31", Timestamp: at, Properties: map[string]*string{"model": &model, "gone": nil}}
	_, err := client.Amend(ctx, billing.VoidRequest{Account: "acme", MetricCode: "amended", ID: "job"}, right)
	must(t, err)
	expect("acme", right.Value)
	choice := billing.EventChoice{Scope: billing.Scope{Account: "acme"}, MetricCode: "amended", Where: map[string][]string{"model": {model}}}
	var preview billing.Preview
	for _, choice.Period = range []billing.Period{billing.CurrentBillingPeriod(15), billing.CurrentPeriod(24 * time.Hour), {Start: at, End: at.Add(1)}} {
		preview, err = client.Corrections.Preview(ctx, choice)
		must(t, err)
		if preview.Events != 1 || preview.Changes[0].Difference != "-"+right.Value || preview.Changes[0].Period.Start.IsZero() {
			t.Fatalf("%+v: %+v", choice.Period, preview.Effect)
		}
	}
	amended := preview.Examples[0]
	if !amended.Timestamp.Equal(at) || !maps.Equal(amended.Properties, map[string]string{"model": model, "kept": "b"}) {
		t.Fatalf("%+v", amended)
	}
	_, err = client.Void(ctx, billing.VoidRequest{Account: "acme", MetricCode: "amended", Place: amended.Place})
	must(t, err)
	expect("acme", "0")
}

func TestACorrectionCoversTheEventsOfItsPreview(t *testing.T) {
	client, ctx := connect(t)
	use, expect := summed(t, "doubled")
	use(billing.Event{Account: "acme", Value: 1})
	use(billing.Event{AccountID: 9, Value: 20})
	all := billing.Scope{AllAccounts: true}
	preview, err := client.Corrections.Preview(ctx, billing.EventChoice{Scope: all, MetricCode: "doubled", Period: billing.CurrentMonth(), Factor: "2"})
	must(t, err)
	use(billing.Event{Account: "acme", Value: 300})
	request := billing.ApplyRequest{Name: "a/b ?c#d%2F ü", Author: "ada"}
	for _, isNew := range []bool{true, false} {
		effect, err := losing(t, func() {}).Corrections.Apply(ctx, preview, request)
		must(t, err)
		if effect.Events != 2 || effect.IsNew != isNew {
			t.Fatalf("%+v", effect)
		}
	}
	expect("acme", "302")
	expect("9", "40")
	_, err = client.Corrections.Revert(ctx, billing.RevertRequest{Scope: all, MetricCode: "doubled", Name: request.Name})
	must(t, err)
	expect("acme", "301")
	listed, err := client.Corrections.List(ctx, billing.Scope{AccountID: 9}, "doubled")
	must(t, err)
	if one := listed[0]; one.Name != request.Name || one.Kind != billing.CorrectionAmend || one.State != billing.CorrectionReverted ||
		!one.OfAllAccounts || one.Author != "ada" || one.RevertedAt.IsZero() {
		t.Fatalf("%+v", listed)
	}
}

func TestAMistakeNeverWidensACorrection(t *testing.T) {
	client, ctx := connect(t)
	use, expect := summed(t, "mistakes")
	refused := func(_ any, err error) {
		t.Helper()
		if !errors.Is(err, billing.ErrInvalid) {
			t.Fatal(err)
		}
	}
	choice := billing.EventChoice{Scope: billing.Scope{Account: "acme"}, MetricCode: "mistakes", Period: billing.CurrentMonth()}
	empty, err := client.Corrections.Preview(ctx, choice)
	must(t, err)
	use(billing.Event{Account: "acme", Value: 1})
	request := billing.ApplyRequest{Name: "mistake"}
	refused(client.Corrections.Apply(ctx, empty, request))
	empty.Until = nil
	refused(client.Corrections.Apply(ctx, empty, request))
	refused(client.Corrections.Apply(ctx, billing.Preview{Effect: billing.Effect{Until: map[int]int64{0: 9}}}, request))
	for _, choice.Scope = range []billing.Scope{{}, {Account: "acme", AllAccounts: true}} {
		refused(client.Corrections.Preview(ctx, choice))
		refused(client.Corrections.Revert(ctx, billing.RevertRequest{Scope: choice.Scope, MetricCode: "mistakes", Name: "mistake"}))
		refused(client.Corrections.List(ctx, choice.Scope, "mistakes"))
	}
	refused(client.Void(ctx, billing.VoidRequest{Account: "acme", MetricCode: "mistakes", ID: "job", IdempotencyKey: "two\nlines"}))
	expect("acme", "1")
}
