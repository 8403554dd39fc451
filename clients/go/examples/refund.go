package examples

import (
	"context"

	"tallymark/billing"
)

// Refund takes a failed job out of an account's usage, and this month's repeated events, too.
func Refund(ctx context.Context, client *billing.Client, account, job string) (billing.Effect, error) {
	failed := billing.VoidRequest{Account: account, MetricCode: "jobs", ID: job, Reason: "the job failed"}
	if _, err := client.Void(ctx, failed); err != nil {
		return billing.Effect{}, err
	}
	preview, err := client.Corrections.Preview(ctx, billing.EventChoice{
		Scope: billing.Scope{Account: account}, MetricCode: "jobs", Period: billing.CurrentMonth(), Repeats: true,
	})
	if err != nil || preview.Events == 0 {
		return billing.Effect{}, err
	}
	return client.Corrections.Apply(ctx, preview, billing.ApplyRequest{Name: "repeats near " + job, Author: "ada"})
}
