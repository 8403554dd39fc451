// Package alerts has the totals that have reached thresholds, as a program receives them.
package alerts

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	buffered    = 64 // alerts that wait for their receiver
	pause       = 250 * time.Millisecond
	failedPause = 2 * time.Second
)

// Offset is a position in the cluster's alerts: a list or a subscription goes on from it. The empty one is the beginning.
type Offset string

// Alert is a total that has reached a threshold.
type Alert struct {
	ID             string // the same each time that the alert is read
	Account        string // the name, or the number as text
	AccountID      uint64 // 0 for an account with a name
	MetricCode     string
	ThresholdCode  string
	ThresholdValue int64
	ValueAtCross   int64 // the total after the event that reached the threshold
	TriggeredAt    time.Time
	Cap            string    // the code of the cap that raised the alert; empty for other alerts
	CapValue       string    // the value of that cap's Per property
	RunsOutAt      time.Time // with the ThresholdCode "pace": when the grants will be used up, as an estimate
}

// Filter selects alerts. Empty fields select all.
type Filter struct {
	AccountIDs  []uint64
	Accounts    []string // names
	MetricCodes []string
	SinceOffset Offset // empty: alerts that are raised from now on
}

func (f Filter) matches(alert Alert) bool {
	hasAccounts := len(f.AccountIDs)+len(f.Accounts) > 0
	if hasAccounts && !slices.Contains(f.Accounts, alert.Account) && !slices.Contains(f.AccountIDs, alert.AccountID) {
		return false
	}
	return len(f.MetricCodes) == 0 || slices.Contains(f.MetricCodes, alert.MetricCode)
}

// Page reads alerts behind an offset. `more` says that further ones exist already.
type Page func(ctx context.Context, since Offset) (found []Alert, next Offset, more bool, err error)

// Subscription delivers alerts, each at least once, until it is closed.
type Subscription struct {
	C <-chan Alert

	mutex   sync.Mutex
	offset  Offset
	err     error
	dropped atomic.Int64
	cancel  context.CancelFunc
	done    chan struct{}
}

// Follow makes a subscription that reads on from an offset.
func Follow(ctx context.Context, page Page, since Offset, filter Filter) *Subscription {
	ctx, cancel := context.WithCancel(ctx)
	alerts := make(chan Alert, buffered)
	found := &Subscription{C: alerts, offset: since, cancel: cancel, done: make(chan struct{})}
	go found.run(ctx, page, filter, alerts)
	return found
}

// Offsets returns the position behind the last alert that was put into C: the SinceOffset of a later subscription.
func (s *Subscription) Offsets() Offset {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.offset
}

// Err returns why the last attempt to read alerts has failed, such as a key that was revoked; nil after one that succeeded. The subscription
// goes on with its attempts.
func (s *Subscription) Err() error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.err
}

// Dropped returns how many alerts were lost. It is always 0, because a slow receiver holds the subscription up instead.
func (s *Subscription) Dropped() int64 { return s.dropped.Load() }

// Close ends the subscription, and closes C.
func (s *Subscription) Close() {
	s.cancel()
	<-s.done
}

func (s *Subscription) run(ctx context.Context, page Page, filter Filter, alerts chan<- Alert) {
	defer close(s.done)
	defer close(alerts)
	for ctx.Err() == nil {
		found, next, more, err := page(ctx, s.Offsets())
		s.mutex.Lock()
		s.err = err
		s.mutex.Unlock()
		wait := pause
		if err != nil {
			wait = failedPause
		} else {
			for _, alert := range found {
				if !filter.matches(alert) {
					continue
				}
				select {
				case alerts <- alert:
				case <-ctx.Done():
					return
				}
			}
			s.mutex.Lock()
			s.offset = next
			s.mutex.Unlock()
		}
		if err == nil && more {
			continue
		}
		select {
		case <-time.After(wait):
		case <-ctx.Done():
		}
	}
}
