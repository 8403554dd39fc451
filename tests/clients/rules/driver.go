// An application for the table of cases, as driver.py is.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"sync"
	"time"

	"tallymark/billing"
)

type arguments struct {
	Count, Value    int64
	Account, Metric string
	ID              string
	Seconds         float64
}

var (
	mutex    sync.Mutex
	refusals = [][]any{}
	reports  = []string{}
)

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func call(client *billing.Client, name string, given arguments) any {
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(max(given.Seconds, 0.5)*float64(time.Second)))
	defer cancel()
	job := billing.Reservation{Account: given.Account, Feature: "api", ID: "job"}
	switch name {
	case "track":
		if given.Metric != "calls" {
			given.Value *= 100
		}
		for done := range given.Count {
			err := client.Track(billing.Event{Account: given.Account, MetricCode: given.Metric, Value: given.Value, ID: given.ID})
			if errors.Is(err, billing.ErrOutboxFull) {
				return map[string]any{"done": done, "error": "outbox_full"}
			}
			must(err)
		}
		return map[string]any{"done": given.Count}
	case "flush":
		return !errors.Is(client.Flush(ctx), context.DeadlineExceeded)
	case "hold":
		held, err := client.Hold(context.Background(), job, "1000", 0)
		must(err)
		return held.Allowed
	case "settle":
		if err := client.Settle(ctx, job, map[string]string{given.Metric: "30"}); errors.Is(err, billing.ErrUnavailable) {
			return "unavailable"
		} else if err != nil {
			return "refused"
		}
		return "stored"
	case "close":
		return client.Shutdown(ctx) == nil
	}
	mutex.Lock()
	defer mutex.Unlock()
	return map[string]any{"refusals": refusals, "reports": reports}
}

func main() {
	var options struct {
		API, Key, Outbox string
		Bytes            int64 `json:"outbox_bytes"`
	}
	must(json.Unmarshal([]byte(os.Args[1]), &options))
	chosen := []billing.Option{
		billing.WithKey(options.Key),
		billing.WithOnRefused(func(one billing.Refusal) {
			mutex.Lock()
			defer mutex.Unlock()
			refusals = append(refusals, []any{one.Code, one.IsKept})
		}),
		billing.WithOnError(func(err error) {
			mutex.Lock()
			defer mutex.Unlock()
			reports = append(reports, err.Error())
		}),
	}
	if options.Outbox != "" {
		chosen = append(chosen, billing.WithOutbox(options.Outbox), billing.WithOutboxBytes(options.Bytes))
	}
	client, err := billing.New([]string{options.API}, chosen...)
	must(err)
	for lines := json.NewDecoder(os.Stdin); ; {
		var name string
		var given arguments
		if lines.Decode(&[]any{&name, &given}) != nil {
			return
		}
		must(json.NewEncoder(os.Stdout).Encode(call(client, name, given)))
	}
}
