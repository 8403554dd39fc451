package billing

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strings"
)

// Bills reads what accounts are billed for, and closes months.
type Bills struct{ client *Client }

// BillsRequest chooses bills.
type BillsRequest struct {
	Scope   Scope
	Month   string // such as "2026-11", or "current", "last" or "last-month"; empty: "current"
	GroupBy []string
}

// CloseRequest chooses the bills to close.
type CloseRequest struct {
	Scope          Scope
	Month          string // such as "2026-11", or "last-month"
	IdempotencyKey string // as in VoidRequest
}

// List returns the bills whose last instants lie in a month. Where the bills of some accounts can't be made, it returns the others, and an
// error that is ErrInvalid.
func (b *Bills) List(ctx context.Context, request BillsRequest) ([]Bill, error) {
	account, err := request.Scope.account()
	if err != nil {
		return nil, err
	}
	query := url.Values{"group_by": {strings.Join(request.GroupBy, ",")}}
	if account != nil {
		query.Set("account", *account)
	}
	if request.Month != "" {
		query.Set("period", request.Month)
	}
	var bills []Bill
	var unanswered error
	for {
		var page struct {
			Bills      []Bill
			Unanswered map[string]string
			Next       string
		}
		if _, err := b.client.call(ctx, http.MethodGet, "/v1/bills", query, nil, &page); err != nil {
			return nil, err
		}
		bills = append(bills, page.Bills...)
		for name, reason := range page.Unanswered {
			unanswered = fmt.Errorf("%w: the bill of %s can't be made: %s", ErrInvalid, name, reason)
		}
		if page.Next == "" {
			return bills, unanswered
		}
		query.Set("cursor", page.Next)
	}
}

// Get returns an account's bill of a month. It is ErrInvalid where none of the account's periods ends in the month, or two do.
func (b *Bills) Get(ctx context.Context, account, month string) (Bill, error) {
	bills, err := b.List(ctx, BillsRequest{Scope: Scope{Account: account}, Month: month})
	if err != nil {
		return Bill{}, err
	}
	if len(bills) != 1 {
		return Bill{}, fmt.Errorf("%w: %d bills of the account end in %s: List returns all of them", ErrInvalid, len(bills), month)
	}
	return bills[0], nil
}

// Close closes the bills of a month that have ended. A closed bill never changes. After a *WriteError the server goes on by itself.
func (b *Bills) Close(ctx context.Context, request CloseRequest) (Closed, error) {
	account, err := request.Scope.account()
	if err != nil {
		return Closed{}, err
	}
	var closed Closed
	err = b.client.write(ctx, request.IdempotencyKey, "/v1/bills/close", nil, map[string]any{"month": request.Month, "account": account}, &closed)
	return closed, err
}
